"""Checks the length of each grace period, and of the wait for a lost host, in jobs without ``--stop-grace``.

The periods follow from the causes of the stop. The rules read neither the grants nor any limit of the code under test.
"""

import math
from collections import defaultdict
from dataclasses import dataclass, field
from signal import SIGKILL

from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.run import events
from flodl_tw.core.run.state import RestartCause
from flodl_tw.core.wire.extensions import HangDeclared
from tests.simulation.outage_rules import BACKOFF_SECS
from tests.unit.controller.failover.cluster import LEASE

BASE_SECS = 30
DEPARTURE_SECS = 120
LONG_SECS = 600
MARGIN_SECS = 5
"""The next world may wait this long after a grace period."""
NOTICE_SECS = LEASE + 2
"""The controller knows by then that a host does not respond."""
SLACK_SECS = 3


@dataclass
class Order:
    """A reason for a round's ranks to have ``secs`` for their save."""

    at: float
    secs: float
    is_explicit: bool = False
    """Whether the operator has chosen the period."""


@dataclass
class RoundStop:
    """What is known about the end of one round."""

    orders: list = field(default_factory=list)
    """The periods that the ranks must get."""
    allowed_secs: float = BASE_SECS
    """The longest default period that any request or signal could justify."""
    planned_at: float = math.inf
    """The time of the first such request or signal."""
    requested_secs: float | None = None
    """The period of the operator's restart, until the round ends."""
    has_ended: bool = False
    is_certain: bool = True
    """Whether no controller has crashed with an order that it had yet to pass on."""
    began_at: dict = field(default_factory=dict)
    """When each node's agent began to stop its ranks."""
    hung: set = field(default_factory=set)


class GraceRules:
    """``violations`` names each broken rule once, and ``checked`` the situations in which a rule has applied."""

    def __init__(self, job):
        self.job = job
        self.violations = {}
        self.checked = set()
        self._rounds = defaultdict(RoundStop)
        self._signaled = set()
        self._stopping = {}
        """The node of each rank that has had its stop signal, until its exit has been checked."""
        self._contact_at = {}
        self._started_at = job.now
        """When the current controller started."""

    def _add(self, rule, text):
        if rule not in self.violations:
            self.violations[rule] = f"{rule}: {text}"
            self.job.note(f"VIOLATION {rule}: {text}")

    # The causes of a stop

    @property
    def _latest(self):
        run = self.job.current
        return self._rounds[run.run_id, run.latest_round.world.round] if run.latest_round else RoundStop()

    def _get_round(self, node):
        return self._rounds[node.ranks[-1].world] if node.ranks else RoundStop()

    def _allow(self, stop, secs):
        """Record a possible reason for a longer period. It comes too late once a failure has ended the round."""
        if not stop.has_ended or stop.planned_at < math.inf:
            stop.allowed_secs = max(stop.allowed_secs, secs)
            stop.planned_at = min(stop.planned_at, self.job.now)

    def _order(self, stop, secs):
        self._allow(stop, secs)
        stop.orders.append(Order(self.job.now, secs))

    def _record_signals(self):
        job = self.job
        for node in job.hosts:
            if node.is_signalled and (node.alive or node not in self._signaled):
                self._signaled.add(node)
                can_world_follow = job.current.rounds.has_budget or self._latest.has_ended
                is_last = node is job.launcher or job.ending is not None or not can_world_follow
                self._allow(self._latest, LONG_SECS if is_last else DEPARTURE_SECS)

    def record_request(self, reply, secs):
        stop = self._latest
        if "shortened" in reply or ("aborted" in reply and secs is not None):
            stop.orders.append(Order(self.job.now, secs, is_explicit=True))
        elif "restarted" in reply or reply.get("training"):
            stop.requested_secs = secs
            self._allow(stop, LONG_SECS)

    def record_event(self, event):
        self._record_signals()
        state = self.job.current.state
        if isinstance(event, events.RoundOver):
            self._record_restart(self._latest, state.ended_rounds[-1].cause)
        elif isinstance(event, events.RunEnded):
            self._record_end(self._latest, state.failure)

    def _record_restart(self, stop, cause):
        if stop.requested_secs is not None:
            stop.orders.append(Order(self.job.now, stop.requested_secs, is_explicit=True))
        elif cause in (RestartCause.OPERATOR, RestartCause.GROWTH):
            self._order(stop, LONG_SECS)
        elif cause is RestartCause.PREEMPTION:
            self._order(stop, DEPARTURE_SECS)
        stop.has_ended = True

    def _record_end(self, stop, failure):
        is_requested = failure is not None and failure.kind in (FailureKind.ABORTED, FailureKind.PREEMPTED)
        if is_requested and (stop.orders or not stop.has_ended):
            self._order(stop, LONG_SECS)
        elif stop.planned_at < math.inf:
            self._allow(stop, LONG_SECS)
        stop.has_ended = True

    def record_message(self, node, message):
        if isinstance(message, HangDeclared):
            self._get_round(node).hung.add(node)

    def record_stop(self, node):
        self._get_round(node).began_at.setdefault(node, self.job.now)
        self._stopping.update(dict.fromkeys(node.alive, node))

    def is_planned(self, node):
        """Return whether a request or a signal may have caused the stop of the node's latest ranks."""
        return self._get_round(node).planned_at < math.inf

    def has_hung(self, node):
        return node in self._get_round(node).hung

    # The periods

    def get_longest_secs(self, node):
        """Return the longest period that the node's latest ranks may have, if it has missed any shorter one."""
        if not self.job.plan.has_default_grace:
            return self.job.plan.grace
        stop = self._get_round(node)
        explicit = [order.secs for order in stop.orders if order.is_explicit]
        return max((node.own_grace or stop.allowed_secs, stop.requested_secs or 0, *explicit))

    def _find_limits(self, node, stop):
        """Return the shortest and the longest period that a node in contact with the controller may use."""
        began_at = stop.began_at[node]
        shortest = node.own_grace or BASE_SECS
        longest = node.own_grace or stop.allowed_secs
        is_explicit = node.own_grace is not None
        for order in sorted(stop.orders, key=lambda order: (order.at, not order.is_explicit)):
            secs = max(0, order.at - began_at) + order.secs
            if order.is_explicit:
                # The operator's period never prolongs a stop, and the agent may have begun one just before it arrived.
                has_begun = order is not stop.orders[0] or order.at > began_at or node.is_signalled
                shortest = min(shortest, secs) if has_begun else secs
                longest = min(longest, secs) if order.at > began_at + SLACK_SECS else secs
                is_explicit = True
            elif not is_explicit and order.at < began_at + shortest:
                shortest = max(shortest, order.secs)
        return shortest, longest

    # The rules

    def observe(self):
        """Check the rules. The scheduler calls this before it advances the time."""
        job = self.job
        self._record_signals()
        if not job.plan.has_default_grace:
            return
        self._observe_controller()
        for node in job.hosts:
            if node.is_present and node.connection is not None and self._may_be_in_contact(node):
                self._contact_at[node] = math.inf
            elif self._contact_at.get(node) == math.inf:
                self._contact_at[node] = job.now
            if node.ranks:
                self._check_wait(node)
        # The next world may already have started on the node.
        for rank, node in self._stopping.items():
            self._check_period(node, rank)
        self._stopping = {rank: node for rank, node in self._stopping.items() if rank.exit_at > job.now}

    def _may_be_in_contact(self, node):
        return self.job.is_in_contact(node) and not (node.connection.is_reset or node.is_partitioned)

    def _observe_controller(self):
        job = self.job
        if not job.process.is_alive:
            self._started_at = math.inf
            for stop in self._rounds.values():
                is_settled = stop.orders and job.now > stop.orders[-1].at + SLACK_SECS
                stop.is_certain &= bool(is_settled) or not job.plan.has_failover
        elif self._started_at == math.inf:
            self._started_at = job.now

    def _is_untouched(self, node):
        """Return whether no fault has reached the node or the controller, apart from a brief failover."""
        job = self.job
        has_launcher_fault = job.launcher is not None and (job.launcher.is_dead or job.launcher.was_frozen)
        return not (node.is_dead or node.was_disturbed or node.was_cut_off or node.is_frozen or has_launcher_fault)

    def _check_period(self, node, rank):
        job, stop = self.job, self._rounds[rank.world]
        if node in stop.hung or not (stop.is_certain and self._is_untouched(node)):
            return
        shortest, longest = self._find_limits(node, stop)
        began_at = stop.began_at[node]
        secs = min(rank.exit_at, job.now) - began_at
        if rank.exit_at <= job.now and rank.code == -SIGKILL and secs < shortest - 1e-3:
            self._add("lost save", f"a rank on {node.name} was killed after {secs:.0f} s of {shortest:.0f} s")
        elif secs > max(longest, job.calm_at - began_at) + SLACK_SECS:
            self._add("long stop", f"a rank on {node.name} still runs after {secs:.0f} s of {longest:.0f} s")
        elif secs > BASE_SECS and shortest > BASE_SECS:
            self.checked.add("with a long save that was checked")

    def _check_wait(self, node):
        """Check that a lost host delays the next world only for a period that it can have received."""
        job, stop = self.job, self._get_round(node)
        lost_at = self._contact_at.get(node, math.inf)
        if lost_at == math.inf or job.ending is not None or not job.is_listening or stop is not self._latest:
            return
        if job.current.round is not None or node.name not in job.current.barrier.list_hosts():
            return
        was_lost_before = lost_at + NOTICE_SECS < stop.planned_at
        grace = (node.own_grace or BASE_SECS) if was_lost_before else self.get_longest_secs(node)
        if job.plan.has_failover:
            due_at = max(lost_at, self._started_at) + LEASE + grace
        elif node.connection.cut_at is None:
            due_at = lost_at + grace
        else:
            due_at = lost_at + job.plan.outage_secs + BACKOFF_SECS + grace
        self.checked.add(f"with a host that was lost {'outside' if was_lost_before else 'in'} a planned stop")
        if job.now > max(due_at, job.calm_at) + MARGIN_SECS + SLACK_SECS:
            self._add(
                "long wait", f"the next world still waits for {node.name}, {job.now - lost_at:.0f} s after its loss"
            )
