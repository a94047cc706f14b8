"""Models of what surrounds an agent: its ranks, its guardian and its hardware."""

import math
from signal import SIGHUP, SIGKILL, SIGQUIT, SIGTERM, SIGUSR2
from types import SimpleNamespace

from twisted.internet.address import IPv4Address
from twisted.internet.defer import succeed
from twisted.internet.error import ConnectError
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from flodl_tw.agent.workers.guardian import Deadlines
from flodl_tw.agent.workers.monitor import RankMonitor
from flodl_tw.core.wire.host_changes import Change, ChangeKind, HostChanges
from flodl_tw.core.wire.join_policy import REPLY_SECS
from flodl_tw.core.wire.progress import ACTIVE, FINISHED, NO_SIGNAL, STARTING, RankSample
from flodl_tw.core.wire.stacks import RankStack
from tests.simulation.network import Connection, find_recovery_secs
from tests.simulation.outage_rules import NOT_PAUSED
from tests.support.evidence import IdleCollector
from tests.unit.controller.failover.cluster import FakeChildren, Host

TCP_TIMEOUT_SECS = 25
COLLECTIVES_PER_SEC = 20
LOST_PEER = b"RuntimeError: Connection closed by peer"
NO_EXIT = math.inf, 0, b""


class World:
    """The ranks of one round. They work only while all of them run, reach each other, and none is stopping."""

    def __init__(self, job, size):
        self.job, self.size = job, size
        self.ranks = {}
        """The node of each rank."""
        self.signalled, self.finishing = set(), set()
        self.has_met = False
        self.has_forwarded_signal = False
        self.paused = {}
        """Each paused rank, with the time from its resumption to its exit, its exit code and its stderr."""
        self._kill_at = {}
        self._deadlines = {}
        """The time at which each rank's agent kills it. Unlike the times in ``_kill_at``, it can still move."""
        self._own_exits = {}
        """The time, exit code and stderr with which each rank exits unless it is killed."""
        self.worked_secs = self.pause_secs = self.longest_pause_secs = 0
        self.worked_at = -math.inf
        self.split_at = None
        """The time since which the ranks' own connections have been stuck."""
        self.joins_at = 0
        """The time of the retransmission that ends that."""

    @property
    def has_peers(self):
        return len(self.ranks) < self.size or len(set(self.ranks.values())) > 1

    @property
    def is_working(self):
        is_blocked = self.paused or self.split_at is not None
        return self.has_met and not is_blocked and all(rank.exit_at == math.inf for rank in self.ranks)

    def has_finished(self, rank):
        """Return whether the rank completed its work, which its exit code alone does not show."""
        return rank in self.finishing and not rank.code and rank.exit_at <= self.job.now

    def end(self, rank, delay, code, stderr=b""):
        if code == -SIGKILL:
            self._kill_at[rank] = min(self.job.now + delay, self._kill_at.get(rank, math.inf))
        elif rank in self.paused:
            self.paused[rank] = min(self.paused[rank], (delay, code, stderr))
            return
        else:
            own_exit = self.job.now + delay, code, stderr
            self._own_exits[rank] = min(own_exit, self._own_exits.get(rank, own_exit))
        if self.job.now + delay < rank.exit_at:
            rank.exit_at, rank.code, rank.stderr_tail = self.job.now + delay, code, stderr

    def set_deadline(self, rank, kill_at):
        self._deadlines[rank] = max(kill_at, self.job.now)
        self._update_exit(rank)

    def _update_exit(self, rank):
        kill_at = min(self._kill_at.get(rank, math.inf), self._deadlines.get(rank, math.inf))
        own_exit = self._own_exits.get(rank, NO_EXIT)
        rank.exit_at, rank.code, rank.stderr_tail = own_exit if own_exit[0] <= kill_at else (kill_at, -SIGKILL, b"")

    def pause(self, rank):
        if rank not in self.paused:
            exit_at, code, stderr = self._own_exits.pop(rank, NO_EXIT)
            self.paused[rank] = exit_at - self.job.now, code, stderr
            self._update_exit(rank)

    def resume(self, rank):
        self.end(rank, *self.paused.pop(rank))

    def _list_reached(self, rank):
        """Return the ranks that notice what this rank does."""
        node = self.ranks[rank]
        return {each for each, other in self.ranks.items() if other is node or self.split_at is None}

    def signal(self, rank):
        behaviour = self.job.plan.on_term if self.has_met else "dies"
        if behaviour == "dies":
            self.end(rank, 0, -SIGTERM)
        elif behaviour != "ignores" and not self.finishing:
            is_shared = behaviour == "shares" and rank not in self.paused
            for each in (self._list_reached(rank) if is_shared else {rank}) - self.signalled:
                self.signalled.add(each)
                self.end(each, self.ranks[each].stop_secs, 0)

    def forward(self, rank, number):
        behaviour = self.job.plan.on_forwarded if self.has_met else "dies"
        if behaviour == "dies":
            self.end(rank, 0, -number)
        elif behaviour == "saves" and not self.finishing:
            # Only launch waits for the job's result, so the guarantees require a nonzero code under join.
            code = 0 if self.job.plan.nnodes and number in (SIGUSR2, SIGQUIT) else 75
            for each in ({rank} if rank in self.paused else self._list_reached(rank)) - self.signalled:
                self.signalled.add(each)
                self.end(each, self.ranks[each].stop_secs, code)
        return behaviour != "continues"

    def update(self):
        now = self.job.now
        if self.job.outages.has_outage:
            self._update_network()
        lost = [rank for rank in self.ranks if rank.exit_at <= now]
        self.has_met |= len(self.ranks) == self.size and not (lost or self.paused) and self.split_at is None
        if self.is_working and self.job.work_left <= 0:
            self.finishing.update(self.ranks)
            for rank, node in self.ranks.items():
                self.end(rank, node.finish_secs, 0)
        elif lost and self.has_met and not self.finishing and self.job.plan.on_peer_loss == "raises":
            for rank in set().union(*map(self._list_reached, lost)) - self.signalled:
                self.end(rank, 0, 1, LOST_PEER)

    def _update_network(self):
        job = self.job
        if self.has_peers and any(node.data_cuts for node in self.ranks.values()):
            self.split_at = job.now if self.split_at is None else self.split_at
            self.joins_at = self.split_at + find_recovery_secs(job.now - self.split_at)
        elif job.now >= self.joins_at:
            self.split_at = None
        if self.split_at is not None and job.now >= self.split_at + job.plan.peer_timeout_secs and not self.finishing:
            waiting = [rank for rank in self.ranks if rank.exit_at == math.inf and rank not in self.paused]
            job.failures += bool(waiting)
            for rank in waiting:
                self.end(rank, 0, 1, LOST_PEER)

    def list_deadlines(self):
        times = () if self.split_at is None else (self.joins_at, self.split_at + self.job.plan.peer_timeout_secs)
        return [at for at in times if at > self.job.now]

    def pass_time(self, secs, is_working):
        if is_working:
            self.worked_secs += secs
            self.worked_at = self.job.now + secs
        self.pause_secs = 0 if is_working else self.pause_secs + secs
        self.longest_pause_secs = max(self.longest_pause_secs, self.pause_secs)


class Children(FakeChildren):
    sink = SimpleNamespace(is_waiting_for_reader=False)
    kill_at = math.inf

    @property
    def has_processes(self):
        return bool(self.host.alive)

    def signal(self, number, ranks):
        job, self.host.has_forwarded = self.host.cluster, True
        job.worlds[self.host.ranks[-1].world].has_forwarded_signal = True
        job.failures += True in [job.worlds[rank.world].forward(rank, number) for rank in self.host.alive]

    def stop(self, *args, **kwargs):
        self.kill_at = self.host.now() + self.grace
        self.host.cluster.record_stop(self.host)
        self.host.terminate(math.inf)
        self.update_deadline()

    def change_grace(self, secs):
        self.kill_at += secs - self.grace
        self.grace = secs
        self.update_deadline()

    def update_deadline(self):
        """Schedule the agent's SIGKILL. If the agent is dead or frozen, only its guardian kills the ranks."""
        for rank in self.host.alive:
            self.host.cluster.worlds[rank.world].set_deadline(rank, self.kill_at if self.host.is_active else math.inf)

    def pause(self):
        job = self.host.cluster
        if not self.is_paused:
            job.outages.check_pause(self.host)
        self.is_paused = True
        for rank in self.host.alive:
            job.worlds[rank.world].pause(rank)

    def resume(self):
        job = self.host.cluster
        job.outages.check_resumption(self.host)
        self.is_paused = False
        for rank in self.host.paused:
            job.worlds[rank.world].resume(rank)


class Probe:
    """Stands in for what the agent reads from a rank's process and from its probe."""

    probe = None
    probes = workers = ()
    pid = 0

    def __init__(self, node, rank):
        self.node, self.child = node, rank
        self._count = 0

    def sample(self, now):
        rank = self.child
        world = self.node.cluster.worlds[rank.world]
        if not self.node.cluster.plan.has_probes:
            return 0, RankSample(NO_SIGNAL, "S", {})
        state = "X" if not rank.running else "T" if rank in world.paused else "S"
        stage = FINISHED if rank in world.finishing else ACTIVE if world.has_met else STARTING
        previous, self._count = self._count, math.ceil(world.worked_secs * COLLECTIVES_PER_SEC)
        return self._count - previous, RankSample(stage, state, {0: self._count}, idle_secs=round(world.pause_secs))


class Monitor(RankMonitor):
    def listen(self):
        """Do nothing: the ranks have no real probes."""

    def take_work(self, *, is_paused):
        return False

    def add(self, rank, child):
        self._ranks[rank] = Probe(self._children.host, child)

    def get_stack(self, rank):
        return succeed(RankStack(rank))

    def kill(self, rank):
        child = self._ranks[rank].child
        self._children.host.cluster.worlds[child.world].end(child, 0, -SIGKILL)


class Hardware(IdleCollector):
    """A host's evidence. An agent replies within 4 s, but one that a driver has blocked may never do so."""

    def __init__(self, node, reply_secs):
        self.node, self.reply_secs = node, reply_secs
        self.changes = []
        self.oom_kills = 0

    def start_round(self, describe_job):
        self.oom_kills = 0

    def count_oom_kills(self):
        return self.oom_kills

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
        self.is_old = len(job.hosts) in job.plan.old_hosts
        """Whether the agent lacks ``--outage-timeout``, as that of 0.7.0 does."""
        is_remote = job.plan.has_outages and not (job.plan.has_launcher and not job.hosts)
        self.address = IPv4Address("TCP", f"10.0.0.{len(job.hosts) + 1}", 40000) if is_remote else None
        self.connection = None
        self.control_cuts = self.data_cuts = 0
        """The number of outages that now separate the host from the controller, and from the other hosts' ranks."""
        self.entered_at = math.inf
        """When the host received its first assignment, or was admitted as a spare."""
        self.reported_at = -math.inf
        """When the controller last received a report of a collective from this host."""
        self.signalled_at = math.inf
        self.was_frozen = False
        """Whether the agent has been frozen for long enough to miss a heartbeat."""
        self.overlap_excuse = None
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
        self.stop_signal_count = 0
        self.has_forwarded = False
        self.hardware = Hardware(self, job.rng.choice(job.plan.reply_secs))
        self.size, self.node_rank = size, node_rank
        fields = {"nnodes": job.plan.nnodes, "node_rank": node_rank, "own_store": job.plan.has_failover}
        fields["command_digest"] = "train.py" if job.plan.nnodes else ""
        fields["slurm_step"] = job.plan.slurm_step
        self.own_grace = job.plan.get_grace(len(job.hosts))
        fields["has_default_grace"] = self.own_grace is None
        fields["stop_grace"] = grace = self.own_grace or job.plan.grace
        super().__init__(job, name, size, health_check="check" if job.plan.health_secs else None, **fields)
        self.deadlines = Deadlines(grace)
        self.stop_secs = job.rng.choice(
            job.plan.save_secs or ((1, 24, grace - 1, grace - 1) if job.plan.has_preemptions else (0, 0, 1, grace - 1))
        )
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

    @property
    def paused(self):
        return [rank for rank in self.alive if rank in self.cluster.worlds[rank.world].paused]

    @property
    def has_finished(self):
        worlds = self.cluster.worlds
        return bool(self.ranks) and all(worlds[rank.world].has_finished(rank) for rank in self.ranks[-self.size :])

    @property
    def has_only_lost_peers(self):
        return not self.alive and any(rank.stderr_tail == LOST_PEER for rank in self.ranks[-self.size :])

    def start(self):
        """Start the guardian, which the agent does as soon as it has been admitted."""
        super().start()
        if any(member.host == self.name for member in self.cluster.current.ledger.spares):
            self.entered_at = min(self.entered_at, self.now())

    def handle_signal(self, number):
        self.agent.handle_signal(number)

    @property
    def has_closed_sockets(self):
        """The guardian keeps the connection of a dead or frozen agent open until the ranks have exited."""
        if self._watchdog is None:
            return not self.has_agent
        if self.is_dead or not self.deadlines.is_agent_frozen:
            return self.is_dead and not self.alive
        # If the agent is alive, the guardian also waits for a message from the controller.
        controller = self.connection.controller
        return bool(controller.unread_bytes or controller.has_sent_eof) and not self.alive

    def has_fenced(self, session):
        return self._has_fenced

    def terminate(self, grace):
        for rank in self.alive:
            world = self.cluster.worlds[rank.world]
            world.signal(rank)
            world.end(rank, grace, -SIGKILL)

    def run_guardian(self, grace):
        """Stop the ranks as the guardian does, which never wakes a paused one."""
        for rank in self.paused:
            self.cluster.worlds[rank.world].end(rank, 0, -SIGKILL)
        is_exempt = self.cluster.outages.preemptions.is_exempt(self)
        if self.alive and self.connection.cut_at is not None and not is_exempt:
            self.overlap_excuse = self.overlap_excuse or NOT_PAUSED
        if self.alive and self.connection.is_reset and (self.is_old or not self.cluster.plan.outage_secs):
            self.overlap_excuse = self.overlap_excuse or "the agent was killed after a reset"
        self.terminate(grace)

    def poll_guardian(self):
        if self.is_frozen and self._watchdog and self.connection.agent.was_reset:
            self.deadlines.set_watchdog(1)
        if self.deadlines.poll(self.now(), is_suspended=False):
            if self.alive and self.was_frozen and not self._has_fenced:
                self.cluster.outages.record_missed_pause(self)
            self._has_fenced = True
            self._fenced_ranks.update(self.alive)
            self.run_guardian(self.deadlines.get_grace(self.now()))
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
            self.stop_signal_count += number == SIGTERM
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
        if self.cluster.is_listening and self.cluster.can_reach(self) and not self.is_partitioned:
            self.was_cut_off |= self.cluster.is_controller_frozen and self.cluster.delay_secs > REPLY_SECS
            self.connection = Connection(self, factory, self.cluster.process)
            self.cluster.wires.append(self.connection)
        else:
            self.was_cut_off |= not self.cluster.can_reach(self)
            factory.clientConnectionFailed(connector, Failure(ConnectError()))
