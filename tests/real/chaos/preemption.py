"""Injects one preemption into a training world, replaces its lost hosts, and records when each step took effect."""

import signal
import time
from dataclasses import dataclass, field

from flodl_tw.core.outage import compute_max_wait
from tests.loopback.process import WAIT
from tests.real.chaos.job import wait_for
from tests.real.chaos.plan import DEPARTING_FRAMES, LATE_SECS, Outage

DIRECTIONS = {
    "notice": "outbound",
    "acknowledgment": "inbound",
    "every": "both",
    "round-end": "inbound",
    "reply": "outbound",
}
"""The packets of a host that are dropped before the notice, by the first frame that is to be lost."""
EXCHANGE_SECS = 2
"""The time to wait for a step of the exchange, which may never come."""
REPLY_SECS = 0.3
"""Time for a process that has read a frame to send its reply."""
REMOVAL_EVENTS = ("host-left", "host-lost")


@dataclass
class Trace:
    """What a preemption did to a world. Times are in Unix seconds, like those of the events and the ranks' records."""

    ranks: list
    """The start records of the world's ranks."""
    nodes: list
    departing: list
    noticed_at: float = 0
    announced: set = field(default_factory=set)
    """The departing nodes whose notice reached the controller before they were cut off."""
    informed: set = field(default_factory=set)
    """The nodes that learned, while they were in contact, that the controller knows of their stop."""
    cut_at: dict = field(default_factory=dict)
    """For each node that was cut off, the time from which none of its packets reached the controller."""
    powered_off_at: dict = field(default_factory=dict)
    reconnected_at: float | None = None
    replacements: list = field(default_factory=list)
    """The host name and the start time of each replacement."""
    ended_at: float = 0
    """The end of the observation."""


def find_event(events, kinds, since, host=None):
    """Return the time of the first event of one of these kinds, or None."""
    for event in events:
        # A refusal quotes the host's name.
        is_about_host = host is None or event.get("host") in (host, repr(host))
        if event["event"] in kinds and is_about_host and event["time"] >= round(since, 3):
            return event["time"]
    return None


class Preempter:
    def __init__(self, job, fault):
        self.job = job
        self.fault = fault
        self.plan = fault.preemption
        nodes = [node for node in job.nodes if job.find_ranks(node)]
        departing, self._survivor = self._select_nodes(nodes)
        self.trace = Trace(job.find_ranks(), nodes, departing)
        self._fates = dict.fromkeys(departing, self.plan.departing_fate) if self.plan.departing_fate else {}
        """The fate of each node that will be cut off."""
        if self._survivor and self.plan.survivor_fate:
            self._fates[self._survivor] = self.plan.survivor_fate
        self._victim = None
        """The node that loses a frame."""
        if self.plan.lost_frame:
            self._victim = departing[0] if self.plan.lost_frame in DEPARTING_FRAMES else self._survivor
        self._replacements = {}

    def _select_nodes(self, nodes):
        """Return the departing nodes, and a survivor or None. Only its own scope selects the controller's node."""
        ordinary = [node for node in nodes if node is not self.job.controller]
        first = self.fault.target % len(ordinary)
        ordinary = ordinary[first:] + ordinary[:first]
        if self.plan.scope == "controller":
            return [self.job.controller], ordinary[0]
        count = {"one": 1, "several": 2, "all": len(ordinary)}[self.plan.scope]
        return ordinary[:count], next(iter(ordinary[count:]), None)

    def run(self):
        """Return the trace, once the next world trains, the job has ended, or neither can be expected anymore."""
        if self.plan.has_quick_peers:
            peers = [node.name for node in self.trace.nodes if node not in self._fates]
            (self.job.directory / "quick-save").write_text(" ".join(peers))
        self._give_notice()
        self._observe_exchange()
        self._sleep_until(self.plan.cut_delay)
        for node in self._fates:
            self._cut_off(node, "both")
        cut_at = time.monotonic()
        if self.fault.replacement == "early":
            self._replace_lost_nodes()
        self._sleep_until(self.plan.power_delay)
        for node in self._list_nodes("power"):
            self.trace.powered_off_at[node] = time.time()
            self.job.power_off(node)
        self._sleep_until(LATE_SECS)
        self._replace_lost_nodes()
        if self.plan.outage_secs is not None:
            time.sleep(max(0, cut_at + self.plan.outage_secs - time.monotonic()))
            self._reconnect()
        self._wait_for_next_world()
        self.trace.ended_at = time.time()
        if self.plan.outage_secs is None:
            self._reconnect()
        self._wait_for_contact()
        return self.trace

    def _list_nodes(self, fate):
        return [node for node in self._fates if self._fates[node] == fate]

    def _sleep_until(self, secs):
        time.sleep(max(0, self.trace.noticed_at + secs - time.time()))

    def _find_event(self, kinds, node):
        return find_event(self.job.read_events(), kinds, self.trace.noticed_at, node.host)

    def _is_signaled(self, node):
        signaled = {record.pid for record in self.job.read_records("signaled", node)}
        return all(record.pid in signaled for record in self.trace.ranks if record.node == node.name)

    def _wait_until_drained(self, node):
        """Return whether the node had no frame in flight at some moment. The controller's own node loses none."""
        if node is self.job.controller:
            return True
        return wait_for(lambda: node.has_exited or self.job.network.is_drained(node.machine), EXCHANGE_SECS)

    def _cut_off(self, node, direction):
        self.job.cut_off(node.machine, Outage(None, direction=direction))
        if direction != "inbound":
            self.trace.cut_at.setdefault(node, time.time())

    def _reconnect(self):
        self.job.reconnect()
        self.trace.reconnected_at = time.time()

    def _give_notice(self):
        trace = self.trace
        # An earlier frame that is lost would hold up the later ones in both directions.
        for node in trace.nodes:
            self._wait_until_drained(node)
        if self._victim:
            self._cut_off(self._victim, DIRECTIONS[self.plan.lost_frame])
        self.job.log(f"notice: {' '.join(node.name for node in trace.departing)}")
        trace.noticed_at = time.time()
        others = [node for node in trace.departing if node is not self._victim]
        for node in others:
            node.stop(signal.SIGTERM)
        # The victim's own signal comes last, because it would hide whether RoundEnded has arrived.
        if others and self._victim and DIRECTIONS[self.plan.lost_frame] == "outbound":
            self._observe_lost_reply(self._victim)
        if self._victim in trace.departing:
            self._victim.stop(signal.SIGTERM)

    def _observe_exchange(self):
        """Wait for the frames that can arrive, and record which nodes have certainly received theirs."""
        trace = self.trace
        audible = [node for node in trace.departing if node not in trace.cut_at]
        wait_for(lambda: all(self._find_event(["host-departing"], node) for node in audible), EXCHANGE_SECS)
        connected = [node for node in trace.nodes if node is not self._victim]
        wait_for(lambda: all(map(self._is_signaled, connected)), EXCHANGE_SECS)
        trace.announced = {node for node in trace.departing if self._find_event(["host-departing"], node)}
        # An agent signals the ranks of a survivor only after RoundEnded or Abort.
        told = [node for node in connected if self._is_signaled(node)]
        told = [node for node in told if node in trace.announced or node not in trace.departing]
        if self.job.controller in trace.announced:
            told = connected
        drained = list(filter(self._wait_until_drained, told))
        time.sleep(REPLY_SECS)
        trace.informed.update(filter(self._wait_until_drained, drained))
        self.job.log(f"informed: {' '.join(sorted(node.name for node in trace.informed))}")

    def _observe_lost_reply(self, node):
        """Record the node as informed if it stopped its ranks before its kernel had missed an acknowledgment."""
        if wait_for(lambda: self._is_signaled(node), EXCHANGE_SECS):
            connections = node.machine.read_connections().values()
            if connections and all(connection.is_answered for connection in connections):
                self.trace.informed.add(node)

    def _is_lost(self, node):
        """Return whether a node can have no part in the next world."""
        stays_cut_off = node in self._fates and (self._fates[node] == "power" or self.plan.outage_secs is None)
        return node in self.trace.departing or stays_cut_off or node.has_exited

    def _replace_lost_nodes(self):
        job = self.job
        lost = list(filter(self._is_lost, self.trace.nodes))
        for node in lost:
            node.is_lost_in_outage = node in self._fates
        if job.has_ended or job.controller.stop_signal:
            return
        remaining = [node.size for node in job.nodes if node.has_joined and not (node in lost or node.has_exited)]
        if self.fault.replacement == "if-needed" and job.options.can_form_world(remaining):
            return
        for node in lost:
            if node not in self._replacements:
                host = node.host if self.fault.keeps_name else f"new{len(job.nodes)}"
                self.trace.replacements.append((host, time.time()))
                self._replacements[node] = job.start_node(host, node.size, node.node_rank)

    def _wait_for_next_world(self):
        job = self.job
        world = self.trace.ranks[0].world

        def is_over():
            self._replace_lost_nodes()
            worlds = {record.world for record in job.find_ranks()}
            if job.has_ended:
                return not worlds
            return job.is_training and bool(worlds - {world})

        wait_for(is_over, compute_max_wait(job.options.scaled_outage_timeout) + job.options.stop_grace + WAIT)

    def _wait_for_contact(self):
        """Wait until each node whose outage has ended is connected again or has exited."""
        job = self.job
        for node in self._list_nodes("outage"):
            wait_for(lambda node=node: node.has_exited or job.network.has_contact(node.machine))
            node.is_lost_in_outage |= node.has_exited
        if job.controller in self._fates:
            # A node that was not told of the controller's departure waits for it as in any outage.
            uninformed = [node for node in self.trace.nodes if node not in self.trace.informed]
            max_secs = compute_max_wait(job.options.scaled_outage_timeout)
            wait_for(lambda: all(node.has_exited for node in uninformed), max_secs)
