"""Injects faults into a job, replaces lost hosts, and tracks whether the faults justify a failure."""

import signal
import time
from collections import Counter

from tests.real.chaos.job import wait_for

PAUSE_SECS = 0.7
RESUME_MARGIN_SECS = 5
"""Failover is guaranteed only for outages that end this long before the resume timeout."""
DEPARTURE_EVENTS = ("host-departing", "host-left", "host-lost", "host-away")


class Injector:
    def __init__(self, job):
        self.job, self.options = job, job.options
        self.injected = Counter()
        self._failures = Counter()
        self._preemption_times, self._outage_times = [], []
        self._excluded = set()
        self._late_replacements = []
        self._is_recovering = False

    def run(self, faults):
        """Inject the faults, then let the job finish. Return early if it ends or no world forms."""
        job = self.job
        for fault in faults:
            if fault.phase == "forming":
                self._wait_for_forming()
            elif fault.phase != "stopping" and not self._wait_for_training():
                return
            if fault.phase == "finishing":
                job.finish()
            time.sleep(fault.delay)
            if job.has_ended or job.controller.stop_signal:
                break
            self._inject(fault)
        if self._wait_for_training():
            job.finish()
            wait_for(lambda: job.has_ended)

    @property
    def can_fail(self):
        """Whether the manual allows the job to fail. Each fault may use one restart or preemption."""
        job, options = self.job, self.options
        if job.controller.stop_signal or (self._is_recovering and any(map(job.has_finished, job.nodes))):
            return True
        failures, preemptions = self._failures.total(), len(self._preemption_times)
        if not options.max_preemptions:
            return failures + preemptions > options.max_restarts
        # A host cannot announce its departure during an outage, so it may count as a failure.
        for moment in self._preemption_times:
            failures += any(abs(moment - outage) < RESUME_MARGIN_SECS for outage in self._outage_times)
        return failures > options.max_restarts or preemptions > options.max_preemptions

    def _wait_for_training(self):
        job = self.job
        self._start_late_replacements()
        if not wait_for(lambda: job.has_ended or job.is_training) or job.has_ended:
            return False
        if not (job.directory / "finish").exists():
            self._is_recovering = False
        # A node may wait for a vacancy indefinitely, so a missing reply is not an error.
        wait_for(lambda: job.has_ended or all(node.has_reply for node in job.nodes), 3 + self.options.health_check_secs)
        return True

    def _wait_for_forming(self):
        """Wait until the ranks of an interrupted round have exited, which is when the next round forms."""
        self._start_late_replacements()
        old = set(self.job.find_ranks())
        wait_for(lambda: self.job.is_training or old.isdisjoint(self.job.find_ranks()), self.options.stop_grace + 1)

    def _find_members(self):
        return [node for node in self.job.nodes if node.has_joined and not (node.stop_signal or node.has_exited)]

    def _has_enough_hosts(self):
        quarantined = self._excluded | {host for host, count in self._failures.items() if count > 1}
        return self.options.can_form_world([node.size for node in self._find_members() if node.host not in quarantined])

    def _inject(self, fault):
        job, nodes = self.job, self._find_members()
        active = [node for node in nodes if job.find_ranks(node)]
        # Prefer nodes whose loss the job must recover from.
        nodes = active if fault.kind == "crash" else nodes + 2 * [node for node in active if node is not job.controller]
        if not nodes:
            return
        node = nodes[fault.target % len(nodes)]
        job.log(f"{fault.kind} ({fault.phase}): {node.name}")
        self.injected[fault.kind] += 1
        match fault.kind:
            case "crash":
                self._crash(node)
            case "terminate" | "terminate-all" | "kill":
                self._stop(node, fault)
            case "freeze":
                self._pause(
                    lambda: node.process.send_signal(signal.SIGSTOP), lambda: node.process.send_signal(signal.SIGCONT)
                )
            case "kill-controller":
                self._pause(lambda: job.controller.stop(signal.SIGKILL), self._restart_controller)
            case "restart":
                job.post("/restart", reason="chaos")
            case "exclude":
                self._exclude(node.host)

    def _record_failure(self, host):
        self._failures[host] += 1
        self._is_recovering = True

    def _crash(self, node):
        ranks = set(self.job.find_ranks(node)[:1])
        self._record_failure(node.host)
        self.job.signal_ranks(ranks, signal.SIGUSR1)
        wait_for(lambda: ranks.isdisjoint(self.job.find_ranks()))

    def _pause(self, suspend, resume):
        started_at = time.monotonic()
        suspend()
        time.sleep(PAUSE_SECS)
        resume()
        timeout = self.options.resume_timeout
        if timeout and time.monotonic() - started_at > timeout - RESUME_MARGIN_SECS:
            self._record_failure(None)

    def _restart_controller(self):
        if self.job.controller.process.wait() == -signal.SIGKILL:
            self.job.start_controller()
            self._outage_times.append(time.monotonic())

    def _exclude(self, host):
        if self.job.post("/exclude", host=host):
            self._excluded.add(host)
            if not self._has_enough_hosts():
                time.sleep(PAUSE_SECS)
                self.job.post("/include", host=host)
                self._excluded.remove(host)

    def _stop(self, node, fault):
        job = self.job
        ranks, event_count = job.find_ranks(node), len(job.read_events())
        if fault.kind == "kill":
            node.stop(signal.SIGKILL)
            self._record_failure(node.host)
        else:
            node.stop(signal.SIGTERM)
            job.signal_ranks(ranks if fault.kind == "terminate-all" else (), signal.SIGTERM)
            self._preemption_times.append(time.monotonic())
            self._is_recovering = True
        if fault.replacement != "early":
            self._late_replacements.append((node, fault))
            return

        def has_departed():
            events = job.read_events()[event_count:]
            return any(event["event"] in DEPARTURE_EVENTS and event["host"] == node.host for event in events)

        if self.options.command == "join" and not fault.keeps_name:
            # Until the controller can know of the vacancy, it is right to refuse another host.
            wait_for(lambda: node.has_exited or has_departed())
        self._replace(node, fault)

    def _start_late_replacements(self):
        while self._late_replacements:
            node, fault = self._late_replacements.pop(0)
            wait_for(lambda node=node: node.has_exited)
            if fault.replacement == "late" or not self._has_enough_hosts():
                time.sleep(PAUSE_SECS)
                self._replace(node, fault)

    def _replace(self, node, fault):
        job = self.job
        if not (job.has_ended or job.controller.stop_signal):
            job.start_node(node.host if fault.keeps_name else f"new{len(job.nodes)}", node.size, node.node_rank)
