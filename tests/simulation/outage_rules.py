"""Checks the rules of ``--outage-timeout`` while a job runs, against what the network and the ranks really did."""

import math
from collections import Counter

from flodl_tw.core.close_reasons import LinkCloseReason
from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from tests.simulation.preemption_rules import PreemptionRules

FREE_SECS = 17
"""An outage of this length never costs a restart."""
EARLY_SECS = 25
BACKOFF_SECS = 130
"""Giving up may follow ``--outage-timeout`` by TCP's longest back-off, a heartbeat's interval and a few polls."""
OLD_FREE_SECS = 10
"""The outage that a connection survives where ``--outage-timeout`` does not apply."""
NOTICE_SECS = 9
"""The time that the controller needs to notice an outage."""
SLACK_SECS = 4
"""Covers a report's delay, a poll, and the retransmission that follows the early limit."""
ABSENCE_SECS = 5
"""A refused host counts as a replacement for this long after its last attempt to join."""
OVERDUE_SECS = 30
"""The controller waits this long after a grace period for a host whose exit it has not seen."""
NOT_PAUSED = "the agent was killed or frozen before the pause"


class OutageRules:
    """``violations`` names each broken rule once. An outage that may cost a restart is added to ``job.failures``."""

    def __init__(self, job):
        self.job = job
        self.violations = {}
        self.excuses = set()
        self.members = []
        """The nodes of the latest world."""
        self.faults = Counter()
        """The faults other than outages, by host name."""
        self.excluded = set()
        """The names of the hosts that the operator has excluded."""
        self.has_outage = False
        self.preemptions = PreemptionRules(job, self._add)
        self._formed_at = self._isolated_at = self._may_help_at = -math.inf
        self._helps_since = {}
        self._judged = set()

    def _add(self, rule, text):
        if rule not in self.violations:
            self.violations[rule] = f"{rule}: {text}"
            self.job.note(f"VIOLATION {rule}: {text}")

    # Facts

    def _is_covered(self, wire):
        """Return whether ``--outage-timeout`` applied to the connection when its outage began."""
        node = wire.host
        return bool(self.job.plan.outage_secs) and not node.is_old and node.entered_at <= wire.cut_at

    def _list_links(self):
        run = self.job.current
        return {member: run.links[member].peeker.transport.kernel.connection for member in run.links}

    def _is_known_cut(self, wire):
        return not wire.is_up and self._is_covered(wire) and wire.controller.heard_at < self.job.now - NOTICE_SECS

    def _is_isolated(self, links, is_reached):
        world = (links[member] for member in self.job.current.ledger.world() if member in links)
        reached = [wire.host for wire in world if is_reached(wire)]
        round_ = self.job.current.latest_round
        departed = {node.name for node in self.preemptions.departed.intersection(self.members)}
        staying = [member for member in round_.members if member.host not in departed] if round_ else []
        hosts = sum(member in links or member in round_.abandoned for member in staying)
        return (not reached and hosts > 1) or (reached == [self.job.launcher] and hosts > 2)

    def _is_awaited(self, member):
        run = self.job.current
        return member in run.barrier.stopping if run.round is None else run.round.is_unfinished(member)

    def _list_joining(self):
        """Return the hosts that are trying to join, or stopped trying too recently for the controller to know."""
        since = self.job.now - ABSENCE_SECS
        waiting = (node for node in self.job.hosts if not node.starts)
        return [node for node in waiting if node.has_agent or (node.lost_at or -math.inf) > since]

    def _may_help(self, links):
        """Return whether the controller has any reason to expect that giving up on a host helps the job."""
        job, run = self.job, self.job.current
        nodes = [wire.host for wire in links.values() if not self._is_known_cut(wire)]
        if run.round is not None and run.round.first_failure is not None:
            if not run.rounds.restarts_left or run.round.finished:
                return True
            if any(node.is_old for node in nodes):
                # An agent behind a proxy leaves if the decision about its failed ranks takes a minute.
                return True
        can_restart = job.plan.can_replace_hosts if run.round is None else run.rounds.restarts_left
        return can_restart and job.plan.can_form_world([node.size for node in {*nodes, *self._list_joining()}])

    def _must_help(self, links):
        """Return whether giving up on the unreachable hosts certainly helps the job."""
        job, run = self.job, self.job.current
        if run.round is not None and not run.rounds.restarts_left:
            return run.round.first_failure is not None
        if not job.plan.can_replace_hosts or (run.round is not None and run.round.finished):
            return False
        nodes = [wire.host for wire in links.values() if wire.cut_at is None]
        names = {node.name for node in nodes} | set(run.window.quarantine)
        nodes += {node.name: node for node in self._list_joining() if node.name not in names}.values()
        healthy = (node for node in nodes if node.is_active and node.lost_at is None and job.is_in_contact(node))
        return job.plan.can_form_world([node.size for node in healthy if node.name not in run.window.quarantine])

    def _find_last_report(self, wire):
        """Return when another host's report of a collective last arrived. An outage can have delayed it."""
        return max((node.reported_at for node in self.members if node is not wire.host), default=-math.inf)

    # The controller

    def observe(self):
        """Check that nothing is overdue. The scheduler calls this before it advances the time."""
        job = self.job
        if job.plan.has_failover:
            return
        if job.plan.has_outages:
            self.preemptions.observe(self._list_links(), self.members)
        if not self.has_outage:
            return
        for node in job.hosts:
            self._observe_agent(node)
        if job.ending is None and job.is_listening:
            self._observe_controller()
        if job.is_listening and not job.is_controller_frozen:
            self._observe_exit()

    def _observe_exit(self):
        job = self.job
        if job.ending is not None:
            if job.launcher is None and not job.plan.rearms and job.now > self._find_last_stop() + SLACK_SECS + 1:
                self._add("exit", "the controller is still there after the run")
            return
        round_ = job.current.round
        if round_ is None or round_.first_failure or not all(node.has_finished for node in self.members):
            return
        if all(job.is_in_contact(node) and node.lost_at is None for node in self.members):
            times = [max(node.ranks[-1].exit_at, node.connection.recovered_at) for node in self.members]
            if job.now > max(*times, self._formed_at, job.calm_at) + SLACK_SECS:
                self._add("exit", "the run continues after every rank has finished")

    def _find_last_stop(self):
        """Return until when the controller may stay after the run, so that the operator can shorten a stop."""
        job = self.job
        times = [job.ending.at]
        for node in filter(job.graces.is_planned, self.members):
            is_seen = node.exited_at is not None and not node.was_disturbed and not node.is_dead
            overdue_at = job.ending.at + job.graces.get_longest_secs(node) + OVERDUE_SECS
            times.append(node.exited_at if is_seen else overdue_at)
        return max(times)

    def _observe_controller(self):
        job, run, links = self.job, self.job.current, self._list_links()
        cut = {member: wire for member, wire in links.items() if wire.cut_at is not None}
        if not cut or job.is_controller_frozen:
            self._helps_since.clear()
            return
        if self._is_isolated(links, lambda wire: wire.cut_at is None):
            self._isolated_at = job.now
        if self._may_help(links):
            self._may_help_at = job.now
        must_help = self._must_help(links)
        for member, wire in cut.items():
            if not (must_help and self._is_known_cut(wire) and self._is_awaited(member)):
                self._helps_since.pop(wire, None)
            elif job.now > self._helps_since.setdefault(wire, job.now) + SLACK_SECS:
                self._check_early_limit(wire)
            silent_secs = job.now - max(wire.controller.heard_at, job.calm_at)
            if silent_secs > job.plan.outage_secs + BACKOFF_SECS + SLACK_SECS:
                self._add("late loss", f"{wire.host.name} is kept after {silent_secs:.0f} s")
            if member in run.barrier.checking and self._is_known_cut(wire) and job.now > job.calm_at + NOTICE_SECS:
                self._add("spare", f"the next world waits for {wire.host.name}, which is unreachable")

    def _check_early_limit(self, wire):
        job, socket = self.job, wire.controller
        if socket.is_stuck and not self._isolated_at < socket.sent_at < job.now - 1 and self._isolated_at > wire.cut_at:
            # After its own outage, the controller learns about a host only from the next retransmission.
            return
        since = max(socket.heard_at, self._find_last_report(wire), self._formed_at, self._isolated_at, job.calm_at)
        if self._find_last_report(wire) > wire.cut_at:
            # The host's ranks still reach their peers, so they may take part in a save.
            since = max(since, self.preemptions.find_last_end(self.members))
        if job.now > since + EARLY_SECS + SLACK_SECS:
            self._add("late loss", f"{wire.host.name} is kept, although the job could do without it")

    def check_loss(self, member, end):
        """Check the controller's reason to drop a host. Call this before the run learns of the closed connection."""
        job = self.job
        if job.plan.has_failover or job.ending is not None:
            return
        links = self._list_links()
        wire = links.get(member)
        if wire is None or wire.cut_at is None or wire in self._judged:
            return
        node = wire.host
        is_agents_doing = end is LinkCloseReason.CLOSED or wire.controller.was_reset
        # A frozen agent loses its connection without any outage.
        if not is_agents_doing and not node.was_frozen and (node.is_present or not wire.is_up):
            problem = self._find_problem(member, wire, links)
            if problem is not None:
                self._add("early loss", f"{node.name} was dropped after {wire.outage_secs:.1f} s, but {problem}")
        self._record_loss(wire)

    def _find_problem(self, member, wire, links):
        job = self.job
        if not self._is_covered(wire):
            return "any connection survives that" if wire.outage_secs < OLD_FREE_SECS else None
        if wire.outage_secs >= job.plan.outage_secs:
            return None
        round_ = job.current.round
        has_departed = wire.host in self.preemptions.departed
        if wire.outage_secs <= FREE_SECS and round_ is not None and round_.first_failure is None and not has_departed:
            return "that must cost no restart"
        if job.now < wire.controller.heard_at + EARLY_SECS - 1e-6:
            return "it was in contact since"
        if has_departed:
            return None
        if self._is_isolated(links, lambda each: not self._is_known_cut(each)):
            return "the controller itself may be cut off"
        if not self._is_awaited(member):
            return None if self._list_joining() else "it delays nothing"
        world = next(reversed(job.worlds.values()), None)
        if world and job.now < min(self._find_last_report(wire), world.worked_at) + EARLY_SECS - 1e-6:
            return "collectives continue"
        return None if self._may_help(links) or job.now < self._may_help_at + 1 else "that does not help the job"

    def _record_loss(self, wire):
        node = wire.host
        self._judged.add(wire)
        node.was_cut_off = True
        if not self._is_covered(wire):
            node.overlap_excuse = "--outage-timeout does not apply"
        elif (node.is_frozen or node.is_dead) and not (node.paused or self.preemptions.is_exempt(node)):
            node.overlap_excuse = NOT_PAUSED
        # Even a host that was preempted counts as lost if it could not say so.
        self.job.failures += node in self.members and (node.lost_at is None or node.is_signalled)
        # An agent that has not read its admission tries again.
        if node.lost_at is None and node.starts:
            self.excuses.add("lost in an outage" if self._is_covered(wire) else "lost without --outage-timeout")
            # Where the option does not apply, an outage looks like a power failure.
            self.faults[node.name] += not self._is_covered(wire)
            self.job.record_loss(node)

    def check_world(self):
        links = self._list_links()
        wires = [links[member] for member in self.job.current.round.members if member in links]
        self.members, self._formed_at = [wire.host for wire in wires], self.job.now
        # The controller may not know yet that an agent has given up during the join window.
        self.job.failures += not self._judged.isdisjoint(wires)
        for wire in filter(self._is_known_cut, wires):
            if self.job.now > self.job.calm_at + NOTICE_SECS:
                self._add("spare", f"a world has formed with {wire.host.name}, which is unreachable")

    def check_cause(self, cause):
        """Check the reason for which a round or the run has ended."""
        if not isinstance(cause, RunFailure) or cause.kind is not FailureKind.HANG or not self.has_outage:
            return
        job = self.job
        job.failures += 1
        world = next(reversed(job.worlds.values()))
        if world.longest_pause_secs < job.plan.options["hang-timeout"] - SLACK_SECS:
            self._add("hang", f"the ranks paused for only {world.longest_pause_secs:.0f} s ({cause})")
        node = next((node for node in self.members if node.name == cause.host), None)
        is_covered = node is not None and job.plan.outage_secs and not node.is_old
        if cause.rank is not None and is_covered and not node.was_frozen and node.lost_at is None:
            self._add("blame", str(cause))

    def check_quarantine(self, name):
        is_broken = any(node.hardware.changes for node in self.job.hosts if node.name == name)
        if self.has_outage and self.faults[name] < 2 and not is_broken and name not in self.excluded:
            self._add("quarantine", f"{name} has had only {self.faults[name]} faults of its own")

    # The agents

    def _observe_agent(self, node):
        job, wire = self.job, node.connection
        if wire is None or not node.is_present or node.is_frozen:
            return
        # Only SIGTERM and SIGINT stop a launcher's controller too.
        is_stopping = node.has_agent or node.agent.hooks.stop_status
        grace = job.graces.get_longest_secs(node)
        if is_stopping and job.now > max(node.signalled_at, job.calm_at) + grace + SLACK_SECS:
            self._add("stop", f"{node.name} is still there {job.now - node.signalled_at:.0f} s after its signal")
        if wire.cut_at is None:
            if node.paused and job.now > max(wire.agent.heard_at, job.calm_at) + SLACK_SECS:
                self._add("pause", f"the ranks on {node.name} stay paused after the outage")
        elif node.has_agent and node.starts:
            self._check_missing_pause(node, wire)
            silent_secs = job.now - max(wire.agent.heard_at, job.calm_at)
            if silent_secs > job.plan.outage_secs + BACKOFF_SECS + grace + SLACK_SECS:
                self._add("late exit", f"{node.name} still waits after {silent_secs:.0f} s")

    def _check_missing_pause(self, node, wire):
        job = self.job
        if not (job.plan.can_replace_hosts and node.alive and self._is_covered(wire)) or node.paused:
            return
        if wire.agent.is_gone or self.preemptions.may_skip_pause(node):
            # As without an outage, the ranks get their grace period if the connection ends first.
            return
        if node in self.preemptions.departed:
            # The acknowledgment was lost, but the next world waits as if it had arrived.
            return
        world = job.worlds[node.ranks[-1].world]
        is_reported = world.has_peers and job.plan.has_outages and job.plan.has_probes
        secs = min(job.now - max(wire.agent.heard_at, job.calm_at), world.pause_secs if is_reported else math.inf)
        if secs > EARLY_SECS - 2:
            self._add("no pause", f"the ranks on {node.name} still run after {secs:.0f} s")

    def check_departure(self, wire):
        """Check an agent's reason to close its connection, unless the controller's side did so first."""
        job, node = self.job, wire.host
        is_told = wire.agent.was_reset or wire.controller.has_sent_eof or job.ending is not None
        if wire.cut_at is None or is_told or job.plan.has_failover or wire in self._judged:
            return
        if not node.starts:
            node.was_cut_off = True
            return
        if node.lost_at is not None:
            return
        waits_for_outages = self._is_covered(wire) and node not in self.preemptions.abandoned
        limit = job.plan.outage_secs if waits_for_outages else OLD_FREE_SECS
        has_nothing_to_report = not job.plan.can_replace_hosts and node.has_only_lost_peers
        if wire.outage_secs < limit and not (has_nothing_to_report or node.was_frozen):
            self._add("early exit", f"{node.name} left after an outage of {wire.outage_secs:.1f} s")
        self._record_loss(wire)

    def check_pause(self, node):
        job, wire = self.job, node.connection
        world = job.worlds[node.ranks[-1].world]
        is_reported = world.has_peers and job.plan.has_probes and world.worked_secs > 2 and not node.was_frozen
        if not job.plan.can_replace_hosts:
            self._add("pause", f"nothing can replace {node.name}")
        elif wire.cut_at is None or job.now < wire.cut_at + FREE_SECS - 5:
            self._add("pause", f"{node.name} is not cut off, or only briefly")
        elif is_reported and world.pause_secs < FREE_SECS - 5:
            self._add("pause", f"the ranks on {node.name} are completing collectives with other hosts")

    def record_missed_pause(self, node):
        """Excuse a host whose guardian stops the ranks, because its agent froze during an outage."""
        wire = node.connection
        was_cut = wire.cut_at is not None or self.job.now < wire.recovered_at + EARLY_SECS
        if was_cut and self.job.plan.can_replace_hosts and self.job.plan.outage_secs and node.lost_at is None:
            self.excuses.add("frozen in an outage")
            self.job.record_loss(node)

    def check_resumption(self, node):
        number = node.ranks[-1].world
        if node.paused and next(reversed(self.job.worlds)) != number:
            self._add("overlap", f"the paused ranks of {number} continue after a later world has started")
