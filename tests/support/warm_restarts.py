"""The base class for tests of ``--warm-restart`` with a small stand-in for torch."""

from __future__ import annotations

import json
import os
import re
import signal
import sys
import venv
from typing import Any

from tests.loopback.agents import COMMAND_TIMEOUT, AgentTestCase, Command
from tests.loopback.process import until
from tests.support.fake_packages import PACKAGES

SCRIPT = """
import atexit, json, os, pickle, resource, signal, sys, time
{before_torch}
import torch
from torch.distributed import distributed_c10d as c10d
{before_group}
if {has_group}:
    c10d.init_process_group()
{before_dynamo}
import torch._dynamo
import neighbour, sitecustomize

class State: pass

if __name__ == "__main__":
    atexit.register(lambda: print("pickled", type(pickle.loads(pickle.dumps(State()))).__name__))
    process = [
        sys.argv, sys.orig_argv, sys.path, __file__, os.getcwd(), os.getppid(), os.getsid(0) == os.getpid(),
        sys.stdin.read(), len(os.listdir("/proc/self/fd")), resource.getrlimit(resource.RLIMIT_NOFILE),
        list(signal.pthread_sigmask(signal.SIG_BLOCK, [])), [str(signal.getsignal(n)) for n in range(1, 32)],
        sys._getframe().f_back is None, vars(sitecustomize).get("RANK"), os.path.isdir(torch.scratch.name), sys.flags,
    ]
    signal.signal(signal.SIGUSR1, lambda *_: print("got SIGUSR1"))
    signal.signal(signal.SIGUSR2, lambda *_: sys.exit(7))
    is_warm = torch.IMPORTED_BY != os.getpid()
    while {awaits_probe} and is_warm and not c10d.Group.polls:
        time.sleep(0.02)
    print(json.dumps(dict(
        pid=os.getpid(), is_warm=is_warm, environ=dict(os.environ), process=process, neighbour=neighbour.VALUE,
        result=globals().get("result"),
        preloaded=sorted(n for n, m in sys.modules.items() if vars(m).get("PID", os.getpid()) != os.getpid()),
        random=torch.default_generator.random(), **torch.SETTINGS, **torch._dynamo.torch_settings,
    )))
    while True:
        time.sleep(0.05)
"""


class WarmTestCase(AgentTestCase):
    def setUp(self) -> None:
        if sys.version_info < (3, 11):
            self.skipTest("restarts are cold on Python 3.10")
        self.root = self.create_temp_dir()
        # The ranks' environment has only the stand-ins, and no flodl-tw.
        venv.create(self.root / "venv", symlinks=True)
        (packages,) = self.root.glob("venv/lib/*/site-packages")
        (packages / "site.pth").write_text(f"{self.root}/site")
        python = str(self.root / "venv/bin/python")
        self.environ = {"TMPDIR": str(self.root)}
        self.program: tuple[str, ...] = (python, "-B", str(self.root / "job/train.py"), "--lr", "a b")
        for name, text in PACKAGES.items():
            self.write(f"site/{name}", text)
        self.write("job/neighbour.py", "VALUE = 1")
        self.write_script()

    def write(self, name: str, text: str) -> None:
        (self.root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.root / name).write_text(text)

    def install(self, name: str, code: str = "") -> None:
        self.write(f"site/{name.replace('.', '/')}/__init__.py", f"import os\nPID = os.getpid()\n{code}")

    def write_script(self, **parts: object) -> None:
        defaults = dict.fromkeys(("before_torch", "before_group", "before_dynamo"), "")
        self.write("job/train.py", SCRIPT.format(**{**defaults, "has_group": True, "awaits_probe": False, **parts}))

    def start_run(self, *options: str, ranks: int = 1, restarts: int = 9) -> list[Any]:
        """Start a run, and return the first round's reports."""
        self.ranks = ranks
        argv = ("run", f"--nproc={ranks}", f"--max-restarts={restarts}", "--restart-backoff=0", "--warm-restart")
        self.agent: Command = self.command(*argv, *options, "--", *self.program, environ=self.environ)
        return self.wait_for_round(0)

    def wait_for_round(self, number: int) -> list[Any]:
        def read() -> list[Any]:
            self.assertIsNone(self.agent.process.poll(), self.agent.err)
            reports = map(json.loads, re.findall(rb"(\{.*\})\n", self.agent.out))
            found = [each for each in reports if each["environ"]["TORCHELASTIC_RESTART_COUNT"] == str(number)]
            return found if len(found) == self.ranks else []

        self.round = number
        self.reports = sorted(until(read, f"round {number}", COMMAND_TIMEOUT), key=lambda each: each["environ"]["RANK"])
        return self.reports

    def wait_for_server(self) -> int:
        """Wait until the agent has checked its server against the current round, and return the server's PID."""

        def read() -> int:
            text = self.agent.err.rpartition("the world has formed")[2]
            pids = re.findall(r"the fork server is ready \(PID ([0-9]+)\)", text)
            return next((int(pid) for pid in pids if int(pid) in self.agent.children()), 0)

        return until(read, "the fork server", COMMAND_TIMEOUT)

    def restart(self, number: int = signal.SIGKILL) -> list[Any]:
        os.kill(self.reports[0]["pid"], number)
        return self.wait_for_round(self.round + 1)

    def restart_until_warm(self) -> list[Any]:
        """Restart the ranks. Restart once more if they started cold because the server was being replaced."""
        self.wait_for_server()
        if not self.restart()[0]["is_warm"]:
            self.wait_for_server()
            self.assertTrue(self.restart()[0]["is_warm"], self.agent.err)
        return self.reports

    def assert_restart_is_cold(self, reason: str) -> None:
        self.assertFalse(self.restart()[0]["is_warm"])
        until(lambda: len(self.agent.lines(" start: ")) > self.round, "the reason")
        self.assertRegex(self.agent.lines("cold start: ")[-1], reason)


class SpareTestCase(WarmTestCase):
    """A world of one host, and a second host that takes its place."""

    admission: tuple[str, ...] = ("--open-admission",)

    def join_warm(self, host: str, *options: str) -> Command:
        return self.join(self.port, host, "--warm-restart", *options, program=self.program, environ=self.environ)

    def start_world(self, *options: str, restarts: int = 2) -> Command:
        sizes = ("--min-rank-start=1", "--target-ranks=1", "--spare-ranks=1", "--restart-backoff=0")
        self.port, self.ranks = self.start(*self.admission, *sizes, f"--max-restarts={restarts}").port, 1
        self.first = self.agent = self.join_warm("first", *options)
        self.wait_for_round(0)
        return self.first

    def start_spare(self, package: str, *options: str, host: str = "spare") -> None:
        """Start the second host, and wait until it has preloaded ``package``."""
        self.agent = self.join_warm(host, *options)
        until(lambda: re.search(f"server is ready.*{package}", self.agent.err), package, COMMAND_TIMEOUT)

    def promote_spare(self) -> Any:
        self.first.send_signal(signal.SIGTERM)
        return self.wait_for_round(1)[0]
