"""The run record: the state that a controller saves to disk so that its successor can resume the run.

The file has a header line with the format and a checksum, then one line of JSON. Field names, including those of nested
types, are stored keys. A new field needs a default; any other change needs a new format that still reads this one.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass, field
from typing import Final

from flodl_tw.core.close_reasons import LinkCloseReason
from flodl_tw.core.diagnosis.failure import RunFailure
from flodl_tw.core.failover.codec import build_reader, to_json
from flodl_tw.core.failover.format_1 import upgrade_format_1
from flodl_tw.core.json_fields import Fields, ShapeError, decode_object
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.membership.quarantine import QuarantineEntry
from flodl_tw.core.run.run import RunEnd
from flodl_tw.core.run.state import RunState
from flodl_tw.core.wire.extensions import RoundEnded
from flodl_tw.core.wire.grace import GraceGranted
from flodl_tw.core.wire.negotiation import PROTOCOL
from flodl_tw.core.wire.rank_errors import RankError

FORMAT: Final = 2


class RecordError(ValueError):
    """This release cannot read the run record that was saved for failover."""


class DamagedRecordError(RecordError):
    """The saved run record is corrupt, so no release can read it."""


@dataclass(slots=True)
class SessionState:
    """The durable part of a host's session."""

    host: str
    key: bytes = field(repr=False)
    grace_secs: float
    """The longest grace period that the host may be using."""
    lease_secs: int = 0
    """Maximum time that the host's ranks may run without the controller, or 0 if its round is not resumable."""
    received: int = 0
    """The sequence number of the last frame that was applied."""
    may_have_ranks: bool = False
    round_ended: RoundEnded | None = None
    """The message that the host has yet to answer with Ready."""
    abort_reason: str | None = None
    is_released: bool = False
    """Whether the host finished before the run did, and has yet to acknowledge its Abort."""
    grant: GraceGranted | None = None
    """The latest grant in the host's round."""

    @property
    def is_in_run(self) -> bool:
        return self.abort_reason is None or self.is_released


@dataclass(frozen=True, slots=True)
class MemberRecord:
    """A member of a world. ``exits`` has the exit codes by world rank."""

    member: Member
    exits: dict[int, int]
    close_reason: LinkCloseReason | None
    is_departing: bool
    is_confirmed: bool = False
    """Whether a roll call has shown that its ranks finished."""


@dataclass(frozen=True, slots=True)
class RunRecord:
    """The saved state of a run and its latest round, whether running or ended. ``members`` is in rank order."""

    state: RunState
    started_at: float
    members: tuple[MemberRecord, ...]
    world_id: str
    salt: bytes = field(repr=False)
    errors: dict[int, RankError]
    first_failure: RunFailure | None
    is_preempted: bool
    waiting: tuple[Member, ...] = ()
    """The spares and other members outside that round."""
    final_failure: RunFailure | None = None
    """The failure with which the run was about to end, while the hosts checked their hardware."""


@dataclass(frozen=True, slots=True)
class Record:
    """Everything that a controller passes to its successor. ``epoch`` counts controller starts."""

    epoch: int = 0
    run: RunRecord | None = None
    sessions: tuple[SessionState, ...] = ()
    quarantine: dict[str, QuarantineEntry] = field(default_factory=dict)
    results: tuple[RunEnd, ...] = ()
    protocol: int = PROTOCOL
    """The protocol of the controller and its hosts. Only a controller with the same one can resume the run."""


def encode_record(record: Record) -> bytes:
    body = json.dumps(record, default=to_json, separators=(",", ":")).encode() + b"\n"
    return json.dumps({"format": FORMAT, "sha256": hashlib.sha256(body).hexdigest()}).encode() + b"\n" + body


def decode_record(data: bytes) -> Record:
    """Parse a saved run record, or raise RecordError. The message includes no values, because some are secret."""
    line, _, body = data.partition(b"\n")
    try:
        header = Fields(decode_object(line, "its header"), include_values=False)
        version = header.get_int("format", 1)
    except ShapeError as error:
        raise DamagedRecordError(f"the run record is damaged ({error})") from None
    if version > FORMAT:
        raise RecordError(f"the run record has format {version}, but this release reads only formats up to {FORMAT}")
    if header.values.get("sha256") != hashlib.sha256(body).hexdigest():
        raise DamagedRecordError("the run record is damaged (its checksum does not match)")
    try:
        values = json.loads(body)
        record: Record = build_reader(Record)(upgrade_format_1(values) if version == 1 else values)
    except (AttributeError, LookupError, TypeError, ValueError):
        raise RecordError("the run record has values that this release does not know") from None
    return record
