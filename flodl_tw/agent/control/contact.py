"""Keeps the control connection through a network outage, for as long as the controller has announced."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet.interfaces import IReactorTime, ITCPTransport
from twisted.internet.task import LoopingCall

from flodl_tw.agent.console import Log
from flodl_tw.core.formatting import format_timeout
from flodl_tw.core.outage import Outage, TcpStatus, compute_max_wait
from flodl_tw.core.wire.negotiation import JoinOptions
from flodl_tw.limits import Limits
from flodl_tw.net import sockets
from flodl_tw.util.timers import create_loop

POLL_SECS: Final = 1.0
POLLS_BEFORE_PAUSE: Final = 20
"""Shortens the interval if the controller's timeouts are scaled down."""
JIFFY_SECS: Final = 0.05
"""Allowance for the resolution of the kernel's timestamps."""
RECENT_SECS: Final = 2.0
"""The age up to which a message shows contact. The controller's fence allows for this delay."""


class ContactWatcher:
    """Polls the kernel for lost transmissions. Until ``start`` is called, the kernel's usual timeout applies.

    Contact counts as restored only once the controller has acknowledged this host's data. A message from the controller
    does not suffice, because a network can fail in one direction.
    """

    def __init__(self, clock: IReactorTime, limits: Limits) -> None:
        self.timeout_secs = 0
        """The controller's ``--outage-timeout``, once it applies."""
        self.pause_secs = 0
        """The time after which cut-off ranks must pause, or 0 if nothing can replace this host."""
        self.has_timed_out = False
        self.is_controller_leaving = False
        self.on_poll: Callable[[], None] = lambda: None
        self._clock = clock
        self._outage: Outage | None = None
        self._heard_at = 0.0
        """When the controller was last heard, according to the latest poll that found a transmission unanswered."""
        self._has_logged = False
        self._loop: LoopingCall | None = None
        self._limits = limits

    @property
    def cut_off_at(self) -> float | None:
        """The time of the last contact if the controller is unreachable, and otherwise None."""
        outage = self._outage
        return outage.began_at if outage is not None and outage.is_confirmed else None

    @property
    def is_cut_off(self) -> bool:
        return self.cut_off_at is not None

    @property
    def has_recent_contact(self) -> bool:
        """Whether the controller has just been heard. An agent that was frozen can read a message much later."""
        status = sockets.read_tcp_status(self._transport)
        return not self.is_cut_off and status is not None and status.quiet_secs < RECENT_SECS

    def start(self, transport: ITCPTransport, options: JoinOptions, log: Log) -> None:
        """Wait for outages from now on, if the controller's ``options`` ask for that."""
        if self._loop is not None or self.is_controller_leaving or not options.outage_secs:
            return
        self.timeout_secs = options.outage_secs
        self.pause_secs = options.pause_secs
        self._transport = transport
        self._log = log
        sockets.set_timeout(transport, compute_max_wait(self.timeout_secs))
        interval = min(POLL_SECS, self.pause_secs / POLLS_BEFORE_PAUSE or POLL_SECS)
        self._loop = create_loop(self._clock, self._poll)
        self._loop.start(interval, now=False)

    def stop(self) -> None:
        """Stop polling, because the connection has closed. An outage that has not ended by now never does."""
        if self._loop is not None and self._loop.running:
            self._loop.stop()
            self.on_poll()

    def stop_waiting(self) -> None:
        """Return to the kernel's usual timeout, because the controller is leaving, and no other world can form."""
        self.is_controller_leaving = True
        if self._loop is None:
            return
        self.timeout_secs = 0
        self.pause_secs = 0
        self._outage = None
        sockets.set_timeout(self._transport, self._limits.link_stall)
        self.stop()

    def check_return(self) -> None:
        """Find out at once whether an outage has ended, because the controller's next message may stop the ranks."""
        if self._outage is None:
            return
        now = self._clock.seconds()
        status = sockets.read_tcp_status(self._transport)
        if status is not None and self._has_contact(status, now):
            self._end_outage()
            self.on_poll()

    def _poll(self) -> None:
        now = self._clock.seconds()
        status = sockets.read_tcp_status(self._transport)
        if status is None:
            return
        if self._has_contact(status, now):
            self._end_outage()
        else:
            self._record_silence(status, now)
        self.on_poll()

    def _has_contact(self, status: TcpStatus, now: float) -> bool:
        if status.is_unanswered:
            return False
        # The kernel's counters of unanswered transmissions have eight bits. A router's ICMP errors undo the back-off,
        # so they can wrap to 0 within five minutes.
        return self._outage is None or now - status.quiet_secs > self._heard_at + JIFFY_SECS

    def _record_silence(self, status: TcpStatus, now: float) -> None:
        if status.is_unanswered:
            # Reading the clock again means that a delay in this process can only make the time later.
            self._heard_at = self._clock.seconds() - status.quiet_secs
        if self._outage is None:
            self._outage = Outage.begin(status, now)
            return
        self._outage.record_silence(status, now)
        self._log_outage(now - self._outage.began_at)
        if self._outage.has_outlasted(self.timeout_secs):
            self.has_timed_out = True
            self._transport.abortConnection()

    def _log_outage(self, secs: float) -> None:
        if secs >= self._limits.keepalive_idle and not self._has_logged:
            self._has_logged = True
            wait = f"waiting for it for up to {format_timeout(self.timeout_secs)}"
            self._log(f"the controller has been unreachable for {secs:.0f} s; {wait}", "warn")

    def _end_outage(self) -> None:
        outage, self._outage = self._outage, None
        if outage is not None and self._has_logged:
            self._has_logged = False
            secs = round(self._clock.seconds() - outage.began_at)
            self._log(f"the controller is reachable again after {secs} s")
