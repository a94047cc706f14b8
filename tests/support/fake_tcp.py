"""A model of Linux's retransmissions and keepalive probes, for in-memory connections on a fake clock."""

from __future__ import annotations

from flodl_tw.channels import join
from flodl_tw.core.outage import TcpStatus
from flodl_tw.net import sockets

FIRST_DELAY_SECS = 0.2
"""With this delay, lost data is sent again after 0.2, 0.6, 1.4, 3, 6.2, 12.6, 25.4, 51, 102.2 and 204.6 s."""
MAX_DELAY_SECS = 120


class FakeTcp:
    """One end of a control connection. The peer acknowledges everything at once, unless the network is cut."""

    def __init__(self, clock):
        self.timeout_secs = 25
        self.keepalive = (10, 5)
        """The idle time before the first probe, and the interval between unanswered probes."""
        self.is_cut = False
        self._clock = clock
        self._acked_at = self._sent_at = self._lost_at = self._tuned_at = clock.seconds()
        self._delay = 0
        """The time between the last transmission and the next, or 0 if all data has been acknowledged."""
        self._probed_at = None

    @property
    def has_unacknowledged_data(self):
        self._catch_up()
        return bool(self._delay)

    @property
    def has_timed_out(self):
        """Whether ``TCP_USER_TIMEOUT`` has expired."""
        status = self.read_status()
        since = self._lost_at if status.is_backing_off else self._acked_at
        return status.is_unanswered and self._clock.seconds() >= since + self.timeout_secs

    def set_cut(self, is_cut):
        self._catch_up()
        self.is_cut = is_cut

    def set_keepalive(self, idle_secs, interval_secs):
        self._catch_up()
        self.keepalive = (idle_secs, interval_secs)
        self._tuned_at = self._clock.seconds()

    def send(self):
        """Record that the application has written data."""
        if self.has_unacknowledged_data:
            return
        self._sent_at = self._clock.seconds()
        if self.is_cut:
            self._lost_at = self._sent_at
            self._delay = FIRST_DELAY_SECS
        else:
            self.receive()

    def receive(self):
        """Record that a segment has arrived from the peer."""
        self._record_reply(self._clock.seconds())

    def read_status(self):
        self._catch_up()
        now = self._clock.seconds()
        is_backing_off = self._delay > FIRST_DELAY_SECS
        is_unanswered = is_backing_off or self._probed_at is not None
        return TcpStatus(is_unanswered, is_backing_off, now - self._acked_at, now - self._sent_at)

    def _record_reply(self, at):
        self._acked_at = max(at, self._acked_at)
        self._probed_at = None

    def _catch_up(self):
        now = self._clock.seconds()
        while self._delay and self._sent_at + self._delay <= now:
            self._sent_at += self._delay
            self._delay = min(2 * self._delay, MAX_DELAY_SECS) if self.is_cut else 0
            if not self.is_cut:
                self._record_reply(self._sent_at)
        while not self._delay and (due := self._find_next_probe()) <= now:
            if self.is_cut:
                self._probed_at = due
            else:
                self._record_reply(due)

    def _find_next_probe(self):
        idle_secs, interval_secs = self.keepalive
        due = self._acked_at + idle_secs if self._probed_at is None else self._probed_at + interval_secs
        return max(due, self._tuned_at)


class FakeKernel:
    """Redirects the functions of ``flodl_tw.net.sockets`` that concern outages, until the end of a trial test."""

    def __init__(self, test):
        self._ends = {}
        self._test = test
        test.patch(sockets, "read_tcp_status", self._read_status)
        test.patch(sockets, "set_timeout", lambda transport, secs: setattr(self._ends[transport], "timeout_secs", secs))
        test.patch(sockets, "set_keepalive", lambda transport, *secs: self._ends[transport].set_keepalive(*secs))
        self.set_gvisor(False)

    def set_gvisor(self, is_gvisor):
        for module in (sockets, join):
            self._test.patch(module, "is_gvisor", lambda: is_gvisor)

    def attach(self, transport):
        """Return the kernel's state for a ``FakeTransport``, which follows the writes to it from now on."""
        end = self._ends[transport] = FakeTcp(transport.clock)
        write = transport.write

        def record_write(data):
            end.send()
            write(data)

        transport.write = record_write
        return end

    def _read_status(self, transport):
        return None if transport.lost or transport not in self._ends else self._ends[transport].read_status()
