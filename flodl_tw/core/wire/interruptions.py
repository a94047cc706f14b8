"""The messages about ranks that exit with 0 soon after a forwarded signal, at which they may only have saved."""

from dataclasses import dataclass
from signal import SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2
from typing import Annotated, ClassVar, Final

from flodl_tw.core.json_fields import MAX_U32, Fields
from flodl_tw.core.wire.extensions import Delivery, ExtensionFrame, read_grace
from flodl_tw.core.wire.framing import FrameKind

SIGNAL_EXIT_SECS: Final = 600
"""Ranks that exit this soon after a forwarded signal may have saved and stopped because of it."""
FORWARDED_SIGNALS: Final = {number.name: number for number in (SIGHUP, SIGQUIT, SIGUSR1, SIGUSR2)}
ABORT_REASONS: Final = {
    name: f"the ranks exited with code 0 soon after {name}, so their work may be unfinished"
    for name in FORWARDED_SIGNALS
}
"""The Abort reasons of an interrupted run. Like ``UNNEEDED``, these exact strings are part of the protocol."""
INTERRUPTING_SIGNALS: Final = {reason: FORWARDED_SIGNALS[name] for name, reason in ABORT_REASONS.items()}


def _read_signal(body: Fields, key: str) -> str:
    if body.get_str(key) not in FORWARDED_SIGNALS:
        raise body.make_error(key, f"one of {', '.join(FORWARDED_SIGNALS)}")
    return body.get_str(key)


@dataclass(frozen=True, slots=True)
class RanksSignaled(ExtensionFrame):
    """The signal first reached a rank of this host, which did not ignore it, ``age_secs`` ago.

    The host sends this just before it reports its last rank's exit with 0, so an outage delays both messages alike.
    If the signal follows that exit within 0.2 s, so does the frame, which still precedes the reply to the roll call.
    """

    KIND: ClassVar = FrameKind.RANKS_SIGNALED
    DELIVERY: ClassVar = Delivery.RESENT
    round: Annotated[int, lambda body, key: body.get_int(key, 0, MAX_U32)]
    signal: Annotated[str, _read_signal]
    age_secs: Annotated[float, read_grace]
