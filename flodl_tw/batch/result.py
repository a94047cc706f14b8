"""The message in which the controller's launcher tells ``batch`` how the training ended.

Both run on the batch node, and meet at an abstract Unix socket, which needs no directory that a container could lack.
The run's token names the socket and signs the message, so no other launch can pass for the training.
"""

from __future__ import annotations

import hmac
import json
import socket
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Final

from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.json_fields import Fields, ShapeError, decode_object
from flodl_tw.core.sanitize import truncate
from flodl_tw.core.status.notification import Notification
from flodl_tw.core.status.report import Report
from flodl_tw.core.status.report_text import list_last_stop_problems

if TYPE_CHECKING:
    from flodl_tw.core.run.round import Round

SEND_SECS: Final = 5.0
MAX_RESULT_BYTES: Final = 128 << 10
MAX_SUMMARY_CHARS: Final = 9_000
MAX_STOP_PROBLEM_CHARS: Final = 1_000
"""These two keep the result within one datagram. In JSON, a character takes up to 12 bytes."""
_TAG_BYTES: Final = 32
_DEPARTURES: Final = (FailureKind.HOST_LOST.value, FailureKind.PREEMPTED.value)


@dataclass(frozen=True, slots=True)
class Training:
    """The controller's record of the run. The field names are the message's keys."""

    result: str
    """The report's ``display_result``."""
    age: float = 0.0
    """The seconds since that result. A Unix time would be wrong after a step of the system's clock."""
    status: int = 0
    """The exit status of the controller's launcher."""
    step: str = ""
    """The launchers' ``JOB.STEP``."""
    has_lost_host: bool = False
    """Whether a host's departure ended the last round."""
    oom_host: str | None = None
    """A host that counted an OOM kill in the last round."""
    unsettled_host: str | None = None
    """A host of the last round whose background save may have been cut off."""
    job_id: str | None = None
    summary: str = ""
    """The lines of the last notification."""
    stop_problems: str = ""
    """Those of them that name a save which the stop may have lost."""

    def with_notification(self, end: Notification) -> Training:
        return replace(self, job_id=end.job_id, summary=truncate("\n".join(end.lines), MAX_SUMMARY_CHARS))


def describe_training(report: Report, secs: float, round_: Round | None, status: int, step: str) -> Training:
    """Return the record of a run that began ``secs`` ago. ``round_`` is its last."""
    # After an abort, the report's own time includes the save.
    ended_secs = report.secs if report.stop is None else report.stop.at
    training = Training(report.display_result, max(0, secs - ended_secs), status, step)
    if round_ is None:
        return training

    return replace(
        training,
        stop_problems=truncate("\n".join(list_last_stop_problems(report)), MAX_STOP_PROBLEM_CHARS),
        has_lost_host=any(last.kind in _DEPARTURES for last in report.rounds[-1:]),
        oom_host=next((member.host for member, has_oom_kill in round_.settled.items() if has_oom_kill), None),
        unsettled_host=next((member.host for member in round_.members if member not in round_.settled), None),
    )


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
            age=fields.get_number("age"),
            status=fields.get_int("status"),
            step=fields.get_str("step"),
            has_lost_host=fields.get_bool("has_lost_host"),
            oom_host=fields.get_optional("oom_host", fields.get_str),
            unsettled_host=fields.get_optional("unsettled_host", fields.get_str),
            job_id=fields.get_optional("job_id", fields.get_str),
            summary=fields.get_str("summary"),
            stop_problems=fields.get_str("stop_problems"),
        )
    except ShapeError:
        return None


def send_result(token: bytes, training: Training) -> bool:
    """Return whether the result was sent. Unless ``batch`` has started this launcher, nothing has the address."""
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.settimeout(SEND_SECS)
            sock.sendto(encode_result(token, training), get_address(token))
    except OSError:
        return False
    return True


def _sign(token: bytes, data: bytes) -> bytes:
    return hmac.digest(token, b"flodl-tw batch\0" + data, "sha256")
