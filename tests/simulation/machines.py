"""Models of what surrounds an agent: its ranks, its guardian, its kernel and its connections."""

import math
from signal import SIGHUP, SIGKILL, SIGQUIT, SIGTERM

from twisted.internet.error import ConnectError, ConnectionDone, ConnectionLost
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from flodl_tw.core.wire.host_changes import Change, ChangeKind, HostChanges
from tests.support.evidence import IdleCollector
from tests.unit.controller.failover.cluster import GRACE, FakeChildren, Host, Wire

TCP_TIMEOUT_SECS = 25


class World:
    """The ranks of one round. They work only while all of them run and none is stopping."""

    def __init__(self, job, size):
        self.job, self.size = job, size
        self.ranks = {}
        """The node of each rank."""
        self.signalled, self.finishing = set(), set()
        self.has_met = False

    @property
    def is_working(self):
        return self.has_met and all(rank.exit_at == math.inf for rank in self.ranks)

    def has_finished(self, rank):
        """Return whether the rank completed its work, which its exit code alone does not show."""
        return rank in self.finishing and not rank.code and rank.exit_at <= self.job.now

    def end(self, rank, delay, code, stderr=b""):
        if self.job.now + delay < rank.exit_at:
            rank.exit_at, rank.code, rank.stderr_tail = self.job.now + delay, code, stderr

    def signal(self, rank):
        behaviour = self.job.plan.on_term if self.has_met else "dies"
        if behaviour == "dies":
            self.end(rank, 0, -SIGTERM)
        elif behaviour != "ignores" and not self.finishing:
            for each in set(self.ranks if behaviour == "shares" else [rank]) - self.signalled:
                self.signalled.add(each)
                self.end(each, self.ranks[each].stop_secs, 0)

    def forward(self, rank, number):
        behaviour = self.job.plan.on_forwarded if self.has_met else "dies"
        if behaviour == "dies":
            self.end(rank, 0, -number)
        elif behaviour == "saves" and not self.finishing:
            # The guarantees require a nonzero code after such a save.
            for each in set(self.ranks) - self.signalled:
                self.signalled.add(each)
                self.end(each, self.ranks[each].stop_secs, 75)
        return behaviour != "continues"

    def update(self):
        has_lost_rank = any(rank.exit_at <= self.job.now for rank in self.ranks)
        self.has_met |= len(self.ranks) == self.size and not has_lost_rank
        if self.is_working and self.job.work_left <= 0:
            self.finishing.update(self.ranks)
            for rank, node in self.ranks.items():
                self.end(rank, node.finish_secs, 0)
        elif has_lost_rank and self.has_met and not self.finishing and self.job.plan.on_peer_loss == "raises":
            for rank in self.ranks.keys() - self.signalled:
                self.end(rank, 0, 1, b"RuntimeError: Connection closed by peer")


class Children(FakeChildren):
    def signal(self, number, ranks):
        job, self.host.has_forwarded = self.host.cluster, True
        job.failures += True in [job.worlds[rank.world].forward(rank, number) for rank in self.host.alive]


class Hardware(IdleCollector):
    """A host's evidence. An agent replies within 4 s, but one that a driver has blocked may never do so."""

    def __init__(self, node, reply_secs):
        self.node, self.reply_secs = node, reply_secs
        self.changes = []

    async def handle_request(self, request):
        await deferLater(self.node.clock, self.reply_secs)
        return HostChanges(tuple(self.changes)).to_json()

    async def find_gpu_fault(self, secs):
        if Change(ChangeKind.GPU_RESET, "0") in self.changes:
            self.node.lost_at = self.node.now()
            return "GPU 0 needs a reset"
        return None


class Node(Host):
    """A host whose events the scheduler delivers one at a time."""

    def __init__(self, job, name, size, node_rank):
        self.is_dead = self.is_off = self.is_signalled = self.is_unhealthy = self.was_cut_off = False
        self.in_contact_at = job.now
        self.outage_ended_at = None
        """The end of an outage that outlasted the controller's patience, unless the host was back by the end."""
        self.checked_at = 0
        self.barred_from = None
        """The world that the host's health check must keep it out of."""
        self.was_disturbed = False
        """Whether the controller has had a reason to call the host silent."""
        self.lost_at = None
        """When a fault removed the host for good."""
        self.started_at, self.exited_at = job.now, None
        self.is_early = job.current.latest_round is None
        self.signals = []
        self.has_forwarded = False
        self.hardware = Hardware(self, job.rng.choice(job.plan.reply_secs))
        self.size, self.node_rank = size, node_rank
        fields = {"nnodes": job.plan.nnodes, "node_rank": node_rank, "own_store": job.plan.has_failover}
        super().__init__(job, name, size, health_check="check" if job.plan.health_secs else None, **fields)
        self.stop_secs = job.rng.choice((0, 0, 1, GRACE - 1))
        self.finish_secs = job.rng.choice((0, 0, 0.1, 3))
        self._fenced_ranks = set()
        self._has_fenced = False

    @property
    def has_agent(self):
        return not self.is_dead and self.outcome is None

    @property
    def is_present(self):
        return not self.is_dead and self.status is None

    @property
    def is_active(self):
        return self.is_present and not self.is_frozen

    def handle_signal(self, number):
        self.agent.handle_signal(number)

    @property
    def has_closed_sockets(self):
        """The guardian keeps the connection of a dead or frozen agent open until the ranks have exited."""
        if self._watchdog is None:
            return not self.has_agent
        return (self.is_dead or self._has_fenced) and not self.alive

    def has_fenced(self, session):
        return self._has_fenced

    def terminate(self, grace=GRACE):
        for rank in self.alive:
            world = self.cluster.worlds[rank.world]
            world.signal(rank)
            world.end(rank, grace, -SIGKILL)

    def poll_guardian(self):
        if self.is_frozen and self._watchdog and any(wire.is_reset for wire in self.cluster.wires if wire.host is self):
            self.deadlines.set_watchdog(1)
        if self.deadlines.poll(self.now(), is_suspended=False):
            self._has_fenced = True
            self._fenced_ranks.update(self.alive)
            self.terminate(self.deadlines.get_grace(self.now()))
        elif not self.deadlines.is_set:
            self._has_fenced = False

    def list_actions(self, now):
        calls = self.clock.calls
        if self.signals or (calls and calls[0].getTime() <= now):
            yield self._run_timers
        if self.clock.tcpClients:
            yield self._connect
        for rank in self.ranks[-self.size :]:
            if rank.running and rank.exit_at <= now:
                yield lambda rank=rank: self._reap(rank)

    def _run_timers(self):
        # The reactor handles signals before timers, but it may read sockets and reap children before either.
        while self.signals:
            self.has_forwarded = False
            self.handle_signal(number := self.signals.pop())
            if number in (SIGHUP, SIGQUIT) and not self.has_forwarded:
                self.cluster.record_departure(self)
        self.clock.advance(0)

    def _reap(self, rank):
        rank.running, children = False, self.children
        children.exited(rank, rank.code or (-SIGTERM if rank in self._fenced_ranks else 0))
        if not children.running_count:
            self.clock.callLater(0, children.all_gone)

    def _connect(self):
        factory, connector = self.clock.tcpClients.pop()[2], self.clock.connectors.pop()
        if connector.stoppedConnecting:
            return
        if self.cluster.is_listening and not self.is_partitioned:
            self.cluster.wires.append(Connection(self, factory, self.cluster.process))
        else:
            factory.clientConnectionFailed(connector, Failure(ConnectError()))


class Connection(Wire):
    """Delivers each direction separately, in pieces of any size, and distinguishes EOF from a reset."""

    @property
    def is_over(self):
        return (self.near.lost or not self.host.is_present) and (self.far.lost or not self.process.is_alive)

    def list_actions(self):
        near, far, node = self.near, self.far, self.host
        if node.is_partitioned:
            return
        if self.process.is_alive and not node.cluster.is_controller_frozen and not (far.lost or far.aborted):
            if self.is_reset or near.aborted:
                yield lambda: far.lose(ConnectionLost())
            elif near.io.tell():
                yield lambda: self._deliver(near, far)
            elif near.lost or node.has_closed_sockets:
                yield lambda: far.lose(ConnectionDone())
        if node.is_active and not (near.lost or near.aborted):
            if self.is_reset or far.aborted:
                yield lambda: near.lose(ConnectionLost())
            elif far.io.tell():
                yield lambda: self._deliver(far, near)
            elif far.lost or not self.process.is_alive:
                yield lambda: near.lose(ConnectionDone())

    def time_out(self):
        """Report to the controller that the peer's kernel has stopped acknowledging."""
        if self.process.is_alive:
            self.far.went_silent = True
            self.far.lose(ConnectionLost())

    def _deliver(self, source, target):
        data, rng = source.value(), self.host.cluster.rng
        size = rng.randint(1, len(data)) if rng.random() < 0.2 else len(data)
        source.clear()
        source.io.write(data[size:])
        target.protocol.dataReceived(data[:size])
