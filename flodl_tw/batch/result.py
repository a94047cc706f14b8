"""The message in which the controller's launcher tells ``batch`` how the training ended.

Both run on the batch node, and meet at an abstract Unix socket, which needs no directory that a container could lack.
The run's token names the socket and signs the message, so no other launch can pass for the training.
"""

from __future__ import annotations

import hmac
import json
import socket
from contextlib import suppress
from dataclasses import asdict, dataclass
from typing import Final

from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.json_fields import Fields, ShapeError, decode_object
from flodl_tw.core.status.report import Report

SEND_SECS: Final = 5.0
MAX_RESULT_BYTES: Final = 8192
_TAG_BYTES: Final = 32
_DEPARTURES: Final = (FailureKind.HOST_LOST.value, FailureKind.PREEMPTED.value)


@dataclass(frozen=True, slots=True)
class Training:
    """The controller's record of the run. The field names are the message's keys."""

    result: str
    """The report's ``display_result``."""
    ended_at: float = 0.0
    """The Unix time of that result."""
    status: int = 0
    """The exit status of the controller's launcher."""
    step: str = ""
    """The launchers' ``JOB.STEP``."""
    has_lost_host: bool = False
    """Whether a host's departure ended the last round."""
    oom_host: str | None = None
    """A host that counted an OOM kill in the last round."""

    @classmethod
    def from_report(cls, report: Report, status: int, step: str, oom_host: str | None) -> Training:
        last_round = report.rounds[-1] if report.rounds else None
        # After an abort, the report's own time includes the save.
        secs = report.secs if report.stop is None else report.stop.at
        has_lost_host = last_round is not None and last_round.kind in _DEPARTURES
        return cls(report.display_result, report.began_at + secs, status, step, has_lost_host, oom_host)


def get_address(token: bytes) -> str:
    return "\0flodl-tw-batch-" + _sign(token, b"address").hex()


def encode_result(token: bytes, training: Training) -> bytes:
    body = json.dumps(asdict(training)).encode()
    return _sign(token, body) + body


def decode_result(token: bytes, datagram: bytes) -> Training | None:
    """Return the result, or None unless this run's launcher has sent it. Every user can write to the socket."""
    tag, body = datagram[:_TAG_BYTES], datagram[_TAG_BYTES:]
    if not hmac.compare_digest(tag, _sign(token, body)):
        return None

    try:
        fields = Fields(decode_object(body, "the result"))
        return Training(
            result=fields.get_str("result"),
            ended_at=fields.get_number("ended_at"),
            status=fields.get_int("status"),
            step=fields.get_str("step"),
            has_lost_host=fields.get_bool("has_lost_host"),
            oom_host=fields.get_optional("oom_host", fields.get_str),
        )
    except ShapeError:
        return None


def send_result(token: bytes, training: Training) -> None:
    """Send the result if ``batch`` has started this launcher. Otherwise nothing has the address."""
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.settimeout(SEND_SECS)
        sock.sendto(encode_result(token, training), get_address(token))


def _sign(token: bytes, data: bytes) -> bytes:
    return hmac.digest(token, b"flodl-tw batch\0" + data, "sha256")
