"""A host's ``Children`` on a fake clock, with an imitation of /proc."""

from __future__ import annotations

from dataclasses import dataclass, field
from signal import SIGKILL, SIGTERM
from types import SimpleNamespace
from unittest.mock import Mock

from twisted.internet.error import ProcessDone, ProcessTerminated
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from flodl_tw.agent.workers import guardian, processes, wrappers, write_watcher
from flodl_tw.agent.workers.detached import DetachedFinder
from flodl_tw.agent.workers.processes import Children
from flodl_tw.util import proc
from tests.support.in_memory import InMemoryTestCase

STEP_SECS = 0.1
MEGABYTE = 1 << 20


@dataclass
class FakeProcess:
    """``rates`` has the growth in a second of each field of ``Counters``. An offset stands for one open file."""

    pid: int
    session: int
    parent: int
    started_at: float
    name: str = "python"
    rates: dict[str, float] = field(default_factory=dict)
    totals: dict[str, float] = field(default_factory=dict)
    is_flushing: bool = False
    wait_channel: str = "0"
    ignores_sigterm: bool = False
    signals: list[int] = field(default_factory=list)
    signaled_at: float | None = None

    def read_counters(self):
        totals = {name: {3: total} if "offsets" in name else total for name, total in self.totals.items()}
        return write_watcher.Counters(**totals, is_flushing=self.is_flushing)


class FakeHostTestCase(InMemoryTestCase):
    """The session of a detached process is 0."""

    def setUp(self):
        super().setUp()
        self.clock = Clock()
        self.table = {}
        self.last_pid = 100
        self.logged = []
        self.finished_at = None
        self.child_of = {}

        self.patch(guardian, "get_boot_time", lambda: 1000 + self.clock.seconds())
        self.patch(guardian, "read_proc_stat", self.read_stat)
        self.patch(proc, "read_name", lambda pid: self.find(pid).name)
        self.patch(proc, "read_wait_channel", lambda pid: self.find(pid).wait_channel)
        for module in (processes, wrappers):
            self.patch(module, "is_shell", lambda pid: self.find(pid).name == "bash")
        self.patch(write_watcher, "read_counters", lambda pids: {pid: self.find(pid).read_counters() for pid in pids})
        self.patch(write_watcher.BoundedCaller, "call", lambda caller, work: work())
        self.patch(DetachedFinder, "find", lambda finder, sessions: self.list_sessions({0}).get(0, []))
        self.patch(processes, "os", SimpleNamespace(kill=self.send, sysconf=guardian.os.sysconf))

        sessions = SimpleNamespace(poll_remaining=self.list_sessions, signal=self.signal_sessions)
        self.guardian = Mock(sessions=sessions, stop_delay=0, is_stopped_by_slurm=False, has_torchrun_signals=False)
        self.guardian.has_fenced.return_value = False
        self.guardian.forward_signal = lambda number, forward: forward()
        self.children = Children(
            self.clock,
            self.guardian,
            Mock(paused=False),
            30,
            exited=Mock(),
            all_gone=lambda: setattr(self, "finished_at", self.clock.seconds()),
            log=lambda line, level: self.logged.append(line),
        )

    def find(self, pid):
        if pid not in self.table:
            raise ProcessLookupError
        return self.table[pid]

    def read_stat(self, pid):
        process = self.find(pid)
        return ["S", process.parent, *[0] * 17, int((1000 + process.started_at) * guardian.os.sysconf("SC_CLK_TCK"))]

    def list_sessions(self, only):
        found = {}
        for process in self.table.values():
            if process.session in only:
                found.setdefault(process.session, []).append(process.pid)
        return found

    def signal_sessions(self, number, only, spared=()):
        for process in list(self.table.values()):
            if process.session in only and process.pid not in spared and number in (SIGTERM, SIGKILL):
                self.send(process.pid, number)

    def send(self, pid, number):
        process = self.find(pid)
        process.signals.append(number)
        process.signaled_at = process.signaled_at or self.clock.seconds()
        if number == SIGKILL or not process.ignores_sigterm:
            self.clock.callLater(0, self.end, process, -number)

    def start_rank(self, **fields):
        """Start a rank. Unless ``ignores_sigterm`` is false, it handles every signal but SIGKILL."""
        pid = self.last_pid = self.last_pid + 1
        self.table[pid] = FakeProcess(pid, pid, 1, self.clock.seconds(), **{"ignores_sigterm": True, **fields})
        self.guardian.spawn.return_value = Mock(pid=pid, pipes={})
        self.child_of[pid] = self.children.start("", (), {}, {})
        return self.table[pid]

    def fork(self, parent, *, is_detached=False, **fields):
        pid = self.last_pid = self.last_pid + 1
        session = 0 if is_detached else parent.session
        self.table[pid] = FakeProcess(pid, session, parent.pid, self.clock.seconds(), **fields)
        return self.table[pid]

    def fork_saver(self, parent, **fields):
        return self.fork(parent, rates={"written": MEGABYTE}, **fields)

    def end(self, process, code=0):
        if self.table.pop(process.pid, None) and (child := self.child_of.get(process.pid)):
            status = ProcessTerminated(max(code, 0), max(-code, 0)) if code else ProcessDone(None)
            child.processExited(Failure(status))
            child.processEnded(Failure(status))

    def wait(self, secs):
        self.clock.advance(0)
        for _ in range(round(secs / STEP_SECS)):
            for process in self.table.values():
                for name, rate in process.rates.items():
                    process.totals[name] = process.totals.get(name, 0) + rate * STEP_SECS
            self.clock.advance(STEP_SECS)

    def assert_time(self, actual, expected, late_secs=1.3):
        """Assert that something has happened at ``expected``, or up to a sample later."""
        self.assertIsNotNone(actual)
        self.assertTrue(expected - 0.01 <= actual <= expected + late_secs, actual)
