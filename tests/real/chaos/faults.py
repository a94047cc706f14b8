"""Injects faults into a job, replaces lost hosts, and tracks whether the faults justify a failure."""

import signal
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from flodl_tw.core.outage import compute_max_wait
from tests.loopback.process import WAIT
from tests.real.chaos.job import wait_for
from tests.real.chaos.long_stop import LongStopper
from tests.real.chaos.long_stop_oracle import check_long_stop
from tests.real.chaos.oracle import EXIT_SECS, can_give_up, is_brief
from tests.real.chaos.preemption import Preempter
from tests.real.chaos.preemption_oracle import check_preemption

PAUSE_SECS = 0.7
RESUME_MARGIN_SECS = 5
"""Failover is guaranteed only for outages that end this long before the resume timeout."""
DEPARTURE_EVENTS = ("host-departing", "host-left", "host-lost", "host-away")


class Injector:
    def __init__(self, job):
        self.job, self.options = job, job.options
        self.injected = Counter()
        self.outcomes = Counter()
        """What became of the outages and the preemptions."""
        self.violations = []
        self.is_cut_short = False
        """Whether the job was left unfinished, because its next world may take ten minutes."""
        self._failures = Counter()
        self._preemption_times, self._outage_times = [], []
        self._excluded = set()
        self._included = set()
        self._late_replacements = []
        self._unbudgeted_replacements = []
        """Early replacements that started without a budget, which the controller may refuse."""
        self._is_recovering = False
        self._fence_secs = 0
        """How long the next world may wait for the ranks of hosts that were lost in an outage."""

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
        if not self.is_cut_short and self._wait_for_training():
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
        if not wait_for(lambda: job.has_ended or job.is_training, WAIT + self._fence_secs) or job.has_ended:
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
        self._inject_into(nodes[fault.target % len(nodes)], fault)

    def _inject_into(self, node, fault):
        job = self.job
        job.log(f"{fault.kind} ({fault.phase}): {fault.preemption or fault.long_stop or node.name}")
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
                self._restart()
            case "exclude":
                self._exclude(node.host)
            case "outage":
                self._inject_outage(node, fault)
            case "preempt":
                self._preempt(fault)
            case "long-stop":
                self._stop_slowly(fault)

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

    def _inject_outage(self, target, fault):
        job, outage = self.job, fault.outage
        # Only then is it known what the controller may do.
        is_steady = fault.phase == "training" and self.injected.total() == 1 and not self.options.can_grow
        world = [node for node in job.nodes if job.find_ranks(node)]
        worlds = job.list_worlds()
        head = job.network.controller_machine
        machine = head if outage.hits_controller else target.machine
        running = [node for node in job.nodes if not (node.has_exited or node.stop_signal)]
        cut_off = [node for node in running if (node.machine is not head if machine is head else node is target)]
        joined = [node for node in cut_off if node.has_joined]

        secs = self._run_outage(machine, target, fault, joined)
        self._wait_for_contact(cut_off)
        lost = [node for node in cut_off if node.status and not node.stop_signal]
        for node in lost:
            node.is_lost_in_outage = True
            self._fence_secs = compute_max_wait(self.options.scaled_outage_timeout)
            self._late_replacements.append((node, replace(fault, replacement="if-needed")))
        # The loss of a spare costs no restart.
        lost_members = [node for node in lost if job.read_records("started", node)]
        self.outcomes["outages that lost a host" if lost else "outages that lost no host"] += 1

        is_checked = is_steady and not outage.second_kind
        if is_checked and not can_give_up(job, outage, secs, world, cut_off, job.reconnected_at):
            self.outcomes["outages that must cost no restart"] += 1
            if job.has_ended or job.list_worlds() != worlds or lost_members:
                self.violations.append(f"outage: the round ended after an outage of {secs:.1f} s")
            return
        is_announced = not any(node.stop_signal for node in cut_off)
        if joined != cut_off or not is_announced or (lost and not is_brief(self.options, secs)):
            self._record_failure(None)
        elif lost_members and not wait_for(lambda: job.has_ended, EXIT_SECS):
            self.violations.append(f"outage: {lost_members[0].name} was lost after an outage of {secs:.1f} s")

    def _run_outage(self, machine, target, fault, joined):
        """Drop the machine's packets, and return an upper bound on the outage's length."""
        job, outage = self.job, fault.outage
        started_at = time.monotonic()

        def end_outage():
            max_secs = compute_max_wait(self.options.scaled_outage_timeout) + EXIT_SECS
            if outage.secs is not None:
                time.sleep(outage.secs)
            elif not wait_for(lambda: all(node.has_exited for node in joined), max_secs):
                self.violations.append(f"outage: a cut-off node was still running after {max_secs:.0f} s")
            job.reconnect()
            return time.monotonic() - started_at

        job.cut_off(machine, outage)
        # Another fault may block this thread until the network has returned.
        with ThreadPoolExecutor(1) as pool:
            length = pool.submit(end_outage)
            if outage.second_kind:
                time.sleep(outage.second_delay)
                self._inject_second_fault(target, fault)
            elif fault.replacement == "early" and machine is not job.network.controller_machine:
                self._replace(target, fault)
            return length.result()

    def _inject_second_fault(self, target, fault):
        second = replace(fault, kind=fault.outage.second_kind, outage=None)
        if self.job.has_ended:
            return
        if fault.outage.is_second_on_target and not target.has_exited:
            self._inject_into(target, second)
        else:
            self._inject(replace(second, target=fault.target + 1))

    def _wait_for_contact(self, nodes):
        """Wait until each node is connected again or has exited. TCP's back-off delays both."""

        def is_settled(node):
            if node.has_exited or not node.has_joined:
                return node.has_reply
            return self.job.network.has_contact(node.machine)

        for node in nodes:
            if not wait_for(lambda node=node: is_settled(node)):
                self.violations.append(f"outage: {node.name} neither regained contact nor exited")

    def _has_full_world(self):
        sizes = [node.size for node in self.job.nodes if self.job.find_ranks(node)]
        return self.job.is_training and self.options.measure(sizes) == self.options.max_size

    def _preempt(self, fault):
        # An elastic job may have started without a slow host. It then either restarts to include it, or refuses it.
        if not wait_for(self._has_full_world):
            self.outcomes["preemptions skipped because the world lacked a host"] += 1
            return
        trace = Preempter(self.job, fault).run()
        violations, outcomes = check_preemption(self.job, trace)
        self.violations += violations
        self.outcomes.update(outcomes)
        if trace.announced:
            self._preemption_times.append(time.monotonic())
            self._is_recovering = True
        else:
            self._record_failure(None)

    def _stop_slowly(self, fault):
        trace = LongStopper(self.job, fault, self._restart_controller).run()
        violations, outcomes = check_long_stop(self.job, fault.long_stop, trace)
        self.violations += violations
        self.outcomes.update(outcomes)
        self.is_cut_short = trace.is_cut_short

    def _restart_controller(self):
        if self.job.controller.process.wait() == -signal.SIGKILL:
            self.job.start_controller()
            self._outage_times.append(time.monotonic())
            # The controller replies before it saves, so an operator would have to repeat the request too.
            for host in self._included - self._excluded:
                self.job.post("/include", host=host)

    def _restart(self):
        if not self.job.post("/restart", reason="chaos"):
            return

        # An operator's restart needs no budget, so it can open a round that the refused hosts have missed.
        while self._unbudgeted_replacements:
            node, fault = self._unbudgeted_replacements.pop(0)
            wait_for(lambda node=node: node.has_reply)
            if node.was_refused:
                self._replace(node, fault)

    def _exclude(self, host):
        if self.job.post("/exclude", host=host):
            self._excluded.add(host)
            if not self._has_enough_hosts():
                time.sleep(PAUSE_SECS)
                self.job.post("/include", host=host)
                self._excluded.remove(host)
                self._included.add(host)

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
        replacement = self._replace(node, fault)
        if replacement and self.can_fail:
            self._unbudgeted_replacements.append((replacement, fault))

    def _start_late_replacements(self):
        while self._late_replacements:
            node, fault = self._late_replacements.pop(0)
            wait_for(lambda node=node: node.has_exited)
            if fault.replacement == "late" or not self._has_enough_hosts():
                time.sleep(PAUSE_SECS)
                self._replace(node, fault)

    def _replace(self, node, fault):
        job = self.job
        if job.has_ended or job.controller.stop_signal:
            return None
        return job.start_node(node.host if fault.keeps_name else f"new{len(job.nodes)}", node.size, node.node_rank)
