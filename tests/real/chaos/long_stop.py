"""Injects a planned stop with a long save, a fault, or both into a job without ``--stop-grace``."""

import signal
import time
from dataclasses import dataclass

from tests.loopback.process import WAIT, until
from tests.real.chaos.job import Record, wait_for
from tests.real.chaos.long_stop_oracle import find_max_wait
from tests.real.chaos.plan import LONG_SAVE_SECS, Outage


@dataclass
class Trace:
    rank: Record
    """The start record of the rank that saves slowly."""
    began_at: float
    """The Unix time of the fault, or without one, of the rank's stop signal."""
    ended_at: float
    """The end of the observation."""
    is_cut_short: bool


class LongStopper:
    """``restart_controller`` starts a controller in place of one that was killed."""

    def __init__(self, job, fault, restart_controller):
        self.job = job
        self.plan = fault.long_stop
        self._restart_controller = restart_controller
        nodes = [node for node in job.nodes if job.find_ranks(node)]
        self._node = nodes.pop(fault.target % len(nodes))
        self._peer = nodes[0]
        self._rank = job.find_ranks(self._node)[0]

    def run(self):
        """Return the trace, once the slow rank is gone and the next world trains or cannot be expected soon."""
        job = self.job
        # Only the slow rank's own host may hold the next world.
        (job.directory / "quick-save").write_text(" ".join(node.name for node in job.nodes if node is not self._node))
        if self.plan.cause:
            self._begin_stop()
            until(lambda: job.read_records("signaled", self._node), "the stop signal")
            time.sleep(self.plan.delay)
        began_at = time.time()
        self._inject_fault()
        if self.plan.kills_controller:
            job.controller.stop(signal.SIGKILL)
            self._restart_controller()

        wait_for(lambda: self._rank not in job.find_ranks() or self._has_next_world(), LONG_SAVE_SECS + WAIT)
        max_secs = find_max_wait(self.plan, job.options)
        if max_secs is not None:
            wait_for(lambda: self._has_next_world() or job.has_ended, max(1, began_at + max_secs - time.time()))
        trace = Trace(self._rank, began_at, time.time(), is_cut_short=not (self._has_next_world() or job.has_ended))
        self._remove_host()
        return trace

    def _has_next_world(self):
        return len(self.job.list_worlds()) > 1

    def _begin_stop(self):
        match self.plan.cause:
            case "restart":
                self.job.post("/restart", reason="chaos")
            case "exclude":
                self.job.post("/exclude", host=self._node.host)
            case "departure":
                self._node.stop(signal.SIGTERM)

    def _inject_fault(self):
        job, node = self.job, self._node
        match self.plan.fate:
            case "kill":
                node.stop(signal.SIGKILL)
            case "freeze":
                node.process.send_signal(signal.SIGSTOP)
            case "outage":
                job.cut_off(node.machine, Outage(None))
            case "power":
                job.power_off(node)
            case "crash":
                job.signal_ranks(job.find_ranks(self._peer), signal.SIGUSR1)

    def _remove_host(self):
        """End a host that is still frozen or cut off. Other jobs check how such a host returns."""
        if self.plan.fate in ("freeze", "outage"):
            self._node.is_lost_in_outage = True
            self.job.power_off(self._node)
