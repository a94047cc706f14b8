"""Checks that a stop that both sides know of is not treated as an outage, against what really reached each side."""

import math
from signal import SIGKILL

from flodl_tw.core.wire.extensions import RoundEnded
from flodl_tw.core.wire.known_stops import ControllerLeaving, StopAcknowledged
from flodl_tw.core.wire.messages import Abort

EARLY_SECS = 25
MARGIN_SECS = 5
"""The next world may wait this long after a grace period."""
AGENT_TIMEOUT_SECS = 30
"""An agent that does not wait for outages gives up after a heartbeat's interval and the kernel's timeout."""
SETTLE_SECS = 7
"""After an outage, an agent may need a heartbeat's acknowledgment and a poll to be sure of its contact."""
SLACK_SECS = 3
WINDOW_SECS = 10
"""Covers the backoff, the wait for missing hosts, and a replacement's next attempt to join."""


class Stop:
    """The stop of one host's ranks in one round."""

    def __init__(self, node):
        self.ranks = node.alive
        self.began_at = node.now()
        self._node = node
        self._children = node.children
        self.is_exempt = False
        """Whether the ranks must get their grace period."""
        self.is_known = False
        """Whether the agent's frames about the stop have reached the controller."""

    @property
    def ends_at(self):
        """The end of the period that the agent uses. ``GraceRules`` checks that it is the right one."""
        return self._children.kill_at

    @property
    def awaited_until(self):
        """The end of the period that the controller may allow for. The agent may have missed a grant."""
        job = self._node.cluster
        if not job.plan.has_default_grace:
            return self.ends_at
        return self.began_at + job.graces.get_longest_secs(self._node)


class PreemptionRules:
    """``add_violation`` takes the name of a rule and a description."""

    def __init__(self, job, add_violation):
        self.job = job
        self.departed = set()
        """The nodes whose departure the controller has learned of."""
        self.abandoned = set()
        """The nodes that have learned that the controller is leaving."""
        self._add = add_violation
        self._stops = {}
        self._told = set()
        self._ready = None
        self._ready_at = math.inf

    def _identify_round(self, node):
        return node, len(node.ranks)

    def _get_stop(self, node):
        return self._stops.get(self._identify_round(node))

    def may_skip_pause(self, node):
        return self._identify_round(node) in self._told or node in self.abandoned

    def is_exempt(self, node):
        stop = self._get_stop(node)
        return stop is not None and stop.is_exempt

    def find_last_end(self, nodes):
        """Return the time at which the last of the nodes' current grace periods ends."""
        return max((stop.awaited_until for stop in map(self._get_stop, nodes) if stop), default=-math.inf)

    def _is_covered(self, node):
        return bool(self.job.plan.outage_secs) and not node.is_old

    def _has_steady_contact(self, node):
        """Return whether the agent had no reason to doubt its contact until this moment."""
        job, wire = self.job, node.connection
        is_running = self._is_covered(node) and node.has_agent and not node.was_frozen
        is_up = wire.cut_at in (None, job.now) and not (node.is_partitioned or wire.is_reset)
        return is_running and is_up and wire.recovered_at < job.now - SETTLE_SECS and not node.paused

    def record_message(self, node, message):
        if isinstance(message, ControllerLeaving):
            self.abandoned.add(node)
        elif isinstance(message, RoundEnded | Abort | StopAcknowledged):
            self._told.add(self._identify_round(node))
            if (stop := self._get_stop(node)) and self._has_steady_contact(node):
                stop.is_exempt = True

    def record_stop(self, node):
        if self._get_stop(node) is None:
            stop = self._stops[self._identify_round(node)] = Stop(node)
            # The network can fail between the message's arrival and the agent's reply.
            stop.is_exempt = self._identify_round(node) in self._told and self._has_steady_contact(node)

    def observe(self, links, members):
        """Check the rules. No frame is in flight on a working connection. ``members`` are the latest world's nodes."""
        job = self.job
        connected = {wire.host: member for member, wire in links.items()}
        is_controller_running = job.is_listening and not job.is_controller_frozen
        for node in job.hosts:
            if stop := self._get_stop(node):
                is_exchanging = is_controller_running and node.is_active and job.is_in_contact(node)
                if is_exchanging and node in connected and self._has_steady_contact(node):
                    stop.is_known = True
                    stop.is_exempt |= node in self.departed or self.may_skip_pause(node)
                self._check_grace(node, stop)
            if node in self.abandoned:
                self._check_exit(node)
        if job.ending is None and is_controller_running:
            for node in self.departed.intersection(connected):
                self._check_loss(node, members)
            self._check_next_world(connected, members)

    def _check_grace(self, node, stop):
        job = self.job
        if not stop.is_exempt or node.is_off or node.stop_signal_count > 1 or job.graces.has_hung(node):
            return
        if node.paused or any(rank.code == -SIGKILL and rank.exit_at < stop.ends_at - 1e-6 for rank in stop.ranks):
            self._add("grace", f"the ranks on {node.name} were paused or killed, although their stop was known")
        can_be_replaced = job.plan.can_replace_hosts and job.ending is None and node not in self.abandoned
        if can_be_replaced and node.alive and job.now > stop.ends_at + SLACK_SECS:
            self._add("long grace", f"the ranks on {node.name} have outlasted their grace period")

    def _check_exit(self, node):
        job = self.job
        gives_up_at = max(node.connection.agent.heard_at, job.calm_at) + AGENT_TIMEOUT_SECS
        if node.has_agent and job.now > gives_up_at + job.graces.get_longest_secs(node) + SLACK_SECS:
            self._add("late exit", f"{node.name} still waits for a controller that has said that it is leaving")

    def _check_loss(self, node, members):
        job = self.job
        reported_at = max(each.reported_at for each in (node, *members))
        since = max(node.connection.controller.heard_at, reported_at, job.calm_at)
        stop = self._get_stop(node)
        if stop is None or not self._is_covered(node):
            return
        # Without a restart, the loss would end the run while the ranks may need its store.
        saves_until = -math.inf if job.current.round is None else stop.awaited_until + MARGIN_SECS
        if job.now > max(since + EARLY_SECS, saves_until) + SLACK_SECS:
            self._add("late loss", f"{node.name} is kept, although it has announced its departure")

    def _has_made_way(self, node, connected):
        """Return whether the rules no longer let a host of the previous world delay the next one."""
        job, stop = self.job, self._get_stop(node)
        if node in connected:
            return node.is_active and job.is_in_contact(node) and not node.alive and node not in self.departed
        if stop is not None and stop.is_known:
            return job.now > stop.awaited_until + MARGIN_SECS
        return not node.is_present and not node.was_disturbed

    def _check_next_world(self, connected, members):
        job, run = self.job, self.job.current
        ready = {
            node
            for node in connected
            if node.is_active and job.is_in_contact(node) and node.checked_at <= job.now and node.lost_at is None
        }
        sizes = [node.size for node in ready if node.name not in run.window.quarantine]
        is_due = (
            run.round is None
            and members
            and ready == connected.keys()
            and job.plan.can_form_world(sizes)
            and all(self._has_made_way(node, connected) for node in members)
            and not (job.launcher and job.launcher.is_signalled)
        )
        if not is_due:
            self._ready = None
        elif ready != self._ready:
            self._ready, self._ready_at = ready, job.now
        elif job.now > max(self._ready_at, job.calm_at) + WINDOW_SECS:
            self._add("late world", "no world has formed, although every grace period has ended")
