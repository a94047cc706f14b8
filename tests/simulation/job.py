"""The scheduler: runs one job, choosing at random among the events that could happen next."""

import math
from dataclasses import replace
from types import SimpleNamespace

from twisted.internet.defer import succeed
from twisted.internet.task import Clock, deferLater

from flodl_tw.agent.checks.health import HealthChecker, UnhealthyError
from flodl_tw.agent.control import foreign_server, joiner
from flodl_tw.agent.control.link import JoinLink
from flodl_tw.agent.control.resumable_link import RECONNECT_SECS
from flodl_tw.agent.round import progress_reporter, round_runner, worker_group
from flodl_tw.agent.round.progress_reporter import ProgressReporter
from flodl_tw.channels import join
from flodl_tw.core.close_reasons import LinkCloseReason
from flodl_tw.core.run import events, roll_call
from flodl_tw.core.run.run import Run
from flodl_tw.core.wire.progress import ProgressReport
from flodl_tw.net import sockets
from flodl_tw.settings import ControllerSettings
from flodl_tw.util.timers import CaughtErrors, after
from tests.simulation import faults, planned_stops, preemptions, rules
from tests.simulation.grace_rules import GraceRules
from tests.simulation.launcher import Launcher
from tests.simulation.machines import Children, Monitor, Node, World
from tests.simulation.outage_rules import OutageRules
from tests.simulation.plan import OUTAGE_SHARE, draw_job
from tests.support.in_memory import TOKEN
from tests.unit.controller.failover.cluster import LEASE, STEP, ClusterTestCase, ControllerProcess

MAX_SECS = 900
MAX_DEFAULT_GRACE_SECS = 4000
"""The limit for a job whose stops can take ten minutes each."""
MAX_OUTAGE_SECS = {True: LEASE - 1 - RECONNECT_SECS * 1.5, False: 25}
"""The outage that a host must survive, with and without failover: the timeout, less a heartbeat and a reconnection."""
# A long run never undoes its patches, so the originals are saved before the first job.
START_REPORTS = ProgressReporter.start
LINK_CLOSED, HANDLE_FREEZE, RECORD_PROGRESS = Run.link_closed, Run.handle_freeze, Run.record_progress
HANDLE_MESSAGE = JoinLink._handle_message


async def check_health(checker):
    node = checker.guardian
    if node.starts and checker.settings.health_check:
        node.checked_at = node.now() + node.cluster.plan.health_secs
        await deferLater(node.clock, node.cluster.plan.health_secs)
        if node.is_unhealthy:
            node.lost_at = node.now()
            raise UnhealthyError("ECC errors")


def poll_status(clock, link, *rest):
    """Stand in for the status poll, whose only effect on the run is to start the heartbeats."""

    def poll():
        if link.transport.kernel.connection.is_up:
            link.start_heartbeats()

    return SimpleNamespace(stop=after(clock, 4, poll).cancel)


def start_reports(reporter, *, has_probe):
    if reporter.children.host.cluster.plan.has_outages:
        START_REPORTS(reporter, has_probe=has_probe)


class SimulationTestCase(ClusterTestCase):
    def setUp(self):
        super().setUp()
        self.patch(HealthChecker, "_run_command", check_health)
        self.patch(HealthChecker, "collector", property(lambda checker: checker.guardian.hardware))
        self.patch(round_runner, "Children", Children)
        self.patch(round_runner, "JoinProgress", poll_status)
        for module in (joiner, round_runner):
            self.patch(module, "fetch_window_state", self._fetch_window_state)
        self.patch(foreign_server, "identify_server", lambda *args: succeed(None))
        self.patch(roll_call, "secrets", SimpleNamespace(randbits=lambda bits: self.rng.randrange(1 << bits)))
        self.patch(worker_group, "RankMonitor", Monitor)
        self.patch(progress_reporter, "time", SimpleNamespace(time=lambda: self.now))
        self.patch(ProgressReporter, "start", start_reports)
        self._patch_sockets()
        self._watch_run()

    def _patch_sockets(self):
        self.patch(join, "is_gvisor", lambda: False)
        self.patch(sockets, "can_detect_outages", lambda transport: not transport.kernel.connection.host.is_old)
        self.patch(sockets, "read_tcp_status", lambda transport: transport.kernel.read_status())
        self.patch(sockets, "set_timeout", lambda transport, secs: transport.kernel.set_timeout(secs))
        self.patch(sockets, "set_keepalive", lambda transport, *secs: transport.kernel.set_keepalive(*secs))
        self.patch(
            sockets, "tune_control_connection", lambda each, limits: sockets.set_timeout(each, limits.link_stall)
        )

    def _watch_run(self):
        """Show the rules the inputs of the run and its agents that cause no event, or cause it too late."""

        def check_loss(run, member, end):
            self.outages.check_loss(member, end)
            LINK_CLOSED(run, member, end)

        def check_freeze(run, member):
            self.outages.check_loss(member, LinkCloseReason.SILENT)
            return HANDLE_FREEZE(run, member)

        def record_report(run, member, message):
            if self.plan.has_outages and run.round and isinstance(message, ProgressReport) and message.collectives:
                run.links[member].peeker.transport.host.reported_at = self.now
            RECORD_PROGRESS(run, member, message)

        def record_message(link, message):
            node = link.transport.kernel.connection.host
            self.outages.preemptions.record_message(node, message)
            self.graces.record_message(node, message)
            HANDLE_MESSAGE(link, message)

        self.patch(JoinLink, "_handle_message", record_message)
        self.patch(Run, "link_closed", check_loss)
        self.patch(Run, "handle_freeze", check_freeze)
        self.patch(Run, "record_progress", record_report)

    def _fetch_window_state(self, clock, *rest):
        is_cut_off = any(node.clock is clock and not self.can_reach(node) for node in self.hosts)
        return succeed((self.is_listening and not is_cut_off) or None)

    def play_seed(self, seed, outage_share=OUTAGE_SHARE, default_grace_share=planned_stops.DEFAULT_GRACE_SHARE):
        """Run a random job with random faults, and return the violations of the rules."""
        plan, rng = draw_job(seed, outage_share)
        planned_stops.draw_default_grace(plan, seed, default_grace_share)
        self.start_job(plan, rng)
        if plan.has_default_grace:
            planned_stops.inject_faults(self)
        else:
            self._inject_faults()
        return self.finish_job()

    def _inject_faults(self):
        plan, rng = self.plan, self.rng
        fault_count = rng.randint(1, 4)
        outage_index = rng.randrange(fault_count) if plan.has_outages else None
        for index in range(fault_count):
            is_outage = plan.has_outages and (index == outage_index or rng.random() < 0.15)
            weights = faults.OUTAGE_WEIGHTS if is_outage else faults.WEIGHTS
            if plan.has_preemptions and index == outage_index:
                weights = preemptions.WEIGHTS
            if self.outages.has_outage and rng.random() < 0.6:
                # Aim at the moments when the outage is noticed, the ranks pause, and either side gives up.
                self.run_for(rng.choice((6, 12, 18, 23, plan.outage_secs)))
            elif is_outage and rng.random() < 0.7:
                self.run_until(lambda: self.work_left < plan.work_secs, 3)
            # Most of a job's time is uneventful, so aim many faults at the steps that follow an event.
            count = len(self.events) + rng.randint(1, 8)
            match rng.randrange(5):
                case 0:
                    self.run_until(lambda count=count: len(self.events) >= count, 3)
                case 1:
                    self.run_until(lambda: self.work_left <= 0, 8)
                case 2 | 3:
                    self.run_for(rng.uniform(0, 5))
            self.run_until(lambda: rng.random() < 0.2)
            self.inject_any(weights)

    def inject_any(self, weights, preferred=()):
        """Inject a random fault into one of the ``preferred`` nodes, or if none is present, into any node."""
        present = [node for node in self.hosts if node.is_present]
        if nodes := [node for node in present if node in preferred] or present:
            fault, node = self.rng.choices(list(weights), list(weights.values()))[0], self.rng.choice(nodes)
            # A launcher's agent reaches its controller through loopback.
            if node is not self.launcher or fault not in (faults.reset_link, faults.delay_packets):
                self.inject(fault, node)

    def start_job(self, plan, rng):
        self.reset_cluster()
        self.plan, self.rng, self.options = plan, rng, {"state-dir": "unused", **plan.options}
        self.agenda = Clock()
        self.agenda.advance(self.now)
        self.worlds, self.trace, self.ending, self.launcher = {}, [], None, None
        self._caught_errors = CaughtErrors.count
        self.work_left = plan.work_secs
        self.failures = self.preemptions = self.delay_secs = self.calm_at = 0
        self.outages, self.controller_cuts = OutageRules(self), 0
        self.graces = GraceRules(self)
        self.start_controller()
        for index, size in enumerate(plan.sizes):
            self.add_node("abc"[index], size, index if plan.has_node_ranks else None)
        for index, size in enumerate(plan.spares):
            self.later(rng.choice((0.5, 1, 3)), self.add_node, f"spare-{index}", size, None)

    def finish_job(self):
        self.run_until(lambda: False)
        errors = ["internal error in a callback"] if CaughtErrors.count != self._caught_errors else []
        found = [*map(str, self.violations[:1]), *self.outages.violations.values(), *self.graces.violations.values()]
        return [*errors, *found, *rules.find_violations(self)]

    def inject(self, fault, node):
        self.note(f"FAULT {fault.__name__} on {node.name}")
        if fault in faults.WEIGHTS and fault is not faults.delay_packets:
            self.outages.faults[node.name] += 1
        fault(self, node)

    def note(self, text):
        self.trace.append(f"{self.now:7.2f} {text}")

    def describe(self):
        return "\n".join((str(self.plan), *self.trace))

    def later(self, secs, function, *args):
        if secs:
            self.agenda.callLater(secs, function, *args)
        else:
            function(*args)

    def add_node(self, name, size, node_rank):
        if self.ending is None:
            is_launcher = self.plan.has_launcher and not self.hosts
            self.hosts.append(node := (Launcher if is_launcher else Node)(self, name, size, node_rank))
            self.launcher = node if is_launcher else self.launcher
            node.lines.output = SimpleNamespace(append=self.note)

    def record_departure(self, node):
        faults.record_departure(self, node)

    def record_stop(self, node):
        self.outages.preemptions.record_stop(node)
        self.graces.record_stop(node)

    def record_loss(self, node):
        faults.record_loss(self, node)

    def count_cuts(self, nodes, change, *, has_data):
        """Add an outage of these hosts, or with a ``change`` of -1, remove one. None is a separate controller."""
        self.outages.has_outage = True
        for node in nodes:
            self.controller_cuts += change * (node is self.launcher)
            if node is not None:
                node.control_cuts += change
                node.data_cuts += change * has_data
        for wire in self.wires:
            wire.set_up(self.can_reach(wire.host))

    def can_reach(self, node):
        """Return whether packets pass between the host and the controller. A launcher uses loopback."""
        return node is self.launcher or not (node.control_cuts or self.controller_cuts)

    def is_in_contact(self, node):
        """Return whether the host can reach the controller, and its connection has recovered from any outage."""
        return self.can_reach(node) and (node.connection is None or node.connection.cut_at is None)

    @property
    def is_controller_frozen(self):
        return self.launcher is not None and self.launcher.is_frozen

    def is_recorded(self, node):
        """Return whether the host can expect a new controller to know it. Its admission takes a moment to save."""
        return self.record.run is not None and self.joined_at.get(node.name, math.inf) < self.now

    def start_controller(self):
        if self.ending is not None and not self.record.results:
            # The result was never saved, so this controller decides again.
            self.ending = None
        self.settings = ControllerSettings.from_options(self.options, {"FLODL_JOIN_TOKEN": TOKEN.hex()})
        if self.plan.has_launcher:
            run = replace(self.settings.run, first_host="a", is_job=bool(self.plan.slurm_step))
            self.settings = replace(self.settings, run=run)
        process = self.process = ControllerProcess(self, self.settings)
        self.is_listening = True
        process.server.controller.journal.listen(self._handle_event)
        if not (self.plan.has_launcher or self.plan.rearms):
            process.server.when_over().addCallback(lambda _: process.clock.callLater(0, self._stop_controller))

    def reset_cluster(self):
        super().reset_cluster()
        self.joined_at = {}

    def crash(self):
        super().crash()
        self.is_listening = False

    def stop_agents(self):
        """Unwind the coroutines of killed agents now, because the garbage collector would do so during another job."""
        hosts, self.hosts = self.hosts, []
        if hosts and self.launcher is not None:
            self.launcher.running.cancel()
        for node in hosts:
            node.lines.output = []
            # The first cancellation leaves the agent closing its link.
            for _ in range(3):
                node.result.cancel()

    def check_start(self, host, rank, environ):
        if host.barred_from == rank.world:
            self.violations.append(f"health: {host.name} trains, but was unhealthy when the previous round ended")
        host.entered_at = min(host.entered_at, self.now)
        self.worlds.setdefault(rank.world, World(self, int(environ["WORLD_SIZE"]))).ranks[rank] = host

    def check_send(self, host, data):
        """Leave the order of writes and sends to the failover tests."""

    def _stop_controller(self):
        self.is_listening = False
        self.process.server.stopService().addCallback(lambda _: self.crash())

    def _handle_event(self, event):
        self.note(f"controller: {event.payload.text}")
        self.graces.record_event(event.payload)
        if not self.plan.has_failover:
            self._check_outage_rules(event.payload)
        if isinstance(event.payload, events.HostJoined):
            self.joined_at[event.payload.host] = self.now
        elif isinstance(event.payload, events.WorldForming) and event.payload.round:
            self.violations += rules.check_size(self)
        elif isinstance(event.payload, events.RoundOver) and self.plan.health_secs:
            for node in self.hosts:
                if node.is_unhealthy and node.starts:
                    node.barred_from = self.current.run_id, event.payload.round + 1
        elif isinstance(event.payload, events.HostSilent):
            nodes = [node for node in self.hosts if node.name == event.payload.host]
            if not any(node.was_disturbed or not node.has_agent for node in nodes):
                self.violations.append(f"false alarm: {event.payload.text}")
        elif isinstance(event.payload, events.RunEnded) and self.ending is None:
            self.ending = rules.Ending.capture(self)
            for node in self.hosts:
                is_member = self.current.ledger.member(node.name) in self.current.links
                if is_member and node.is_present and node.in_contact_at == self.now:
                    node.outage_ended_at = None

    def _check_outage_rules(self, event):
        match event:
            case events.WorldForming():
                self.outages.check_world()
            case events.RoundOver():
                self.outages.check_cause(self.current.state.ended_rounds[-1].reason)
            case events.RunEnded():
                self.outages.check_cause(self.current.state.failure)
            case events.HostDeparting():
                link = self.current.links[self.current.ledger.member(event.host)]
                self.outages.preemptions.departed.add(link.peeker.transport.host)
            case events.HostQuarantined():
                self.outages.check_quarantine(event.host)

    def run_for(self, secs):
        self.later(secs, lambda: None)
        self.run_until(lambda: False, secs)

    def run_until(self, condition, secs=math.inf):
        end = min(self.now + secs, MAX_DEFAULT_GRACE_SECS if self.plan.has_default_grace else MAX_SECS)
        while self.now < end and not condition():
            if actions := self._list_actions():
                self.rng.choice(actions)()
            elif not self._advance_time():
                return

    def _list_actions(self):
        for world in self._list_live_worlds():
            world.update()
        actions, process = [], self.process
        for node in self.hosts:
            if node.is_active:
                actions += node.list_actions(self.now)
        for wire in self.wires:
            actions += wire.list_actions()
        if process.is_alive and not self.is_controller_frozen:
            if process.clock.calls and process.clock.calls[0].getTime() <= process.clock.rightNow:
                actions.append(lambda: process.clock.advance(0))
            if process.jobs and not self.is_disk_hung:
                actions.append(self._write_to_disk)
        return actions

    def _list_live_worlds(self):
        """Return the worlds that can have ranks. One with a host that is cut off can outlast several others."""
        worlds = list(self.worlds.values())
        return [world for world in worlds[:-2] if any(rank.running for rank in world.ranks)] + worlds[-2:]

    def _write_to_disk(self):
        self.process.jobs.pop(0)()

    def _advance_time(self):
        """Move to the next moment at which something happens. Return False if the job is over."""
        alive = [rank for node in self.hosts for rank in node.alive]
        self.violations += rules.check_overlap(self, alive)
        self.outages.observe()
        self.graces.observe()
        for node in self.hosts:
            if node.exited_at is None and not node.is_present:
                node.exited_at = self.now
                # A host that leaves while it cannot reach the controller counts as lost, not as preempted.
                self.failures += node.lost_at is not None and self.now < self.calm_at + RECONNECT_SECS * 1.5
        if self.ending and not self.agenda.calls and not any(node.is_present for node in self.hosts):
            return False
        self.wires = [wire for wire in self.wires if not wire.is_over]
        clocks = [self.agenda, *(node.clock for node in self.hosts if node.is_active)]
        clocks += [self.process.clock] if self.process.is_alive and not self.is_controller_frozen else []
        delays = [clock.calls[0].getTime() - clock.rightNow for clock in clocks if clock.calls]
        delays += [rank.exit_at - self.now for rank in alive]
        worlds = {world: world.is_working for world in (self.worlds[rank.world] for rank in alive)}
        is_working = any(worlds.values())
        delays += [self.work_left] if is_working else []
        delays += [at - self.now for world in worlds for at in world.list_deadlines()]
        for wire in self.wires:
            wire.update()
            if wire.cut_at is not None:
                delays.append(min(wire.agent.next_timer_at, wire.controller.next_timer_at) - self.now)
        # The guardian polls, which matters only while its agent is frozen.
        secs = min([STEP if any(node.is_frozen for node in self.hosts) else MAX_SECS, *delays]) + 1e-9
        self.work_left -= secs * is_working
        for world, has_worked in worlds.items():
            world.pass_time(secs, has_worked)
        self.now += secs
        self.process.clock.rightNow += secs
        for node in self.hosts:
            node.clock.rightNow = self.now
            node.poll_guardian()
            node.was_disturbed |= (node.is_frozen and node is not self.launcher) or node.is_partitioned
            node.was_disturbed |= not self.can_reach(node)
            if self.is_listening and not (node.is_frozen or node.is_partitioned or self.is_controller_frozen):
                node.in_contact_at = self.now
            elif node.is_present and self.now - node.in_contact_at > MAX_OUTAGE_SECS[self.plan.has_failover]:
                node.outage_ended_at = self.now
        self.agenda.advance(secs)
        return True
