"""``--warm-restart`` with frameworks, spares, finalizers and each reason for a cold start."""

from __future__ import annotations

import os
import re
import signal
from typing import Any

from tests.loopback.agents import COMMAND_TIMEOUT, is_stopped
from tests.loopback.process import LOOPBACK, until
from tests.support.fake_packages import PACKAGES
from tests.support.warm_restarts import WarmTestCase


class ExitTests(WarmTestCase):
    def test_unclosed_files_keep_their_data_and_finalizers_run(self) -> None:
        code = """
number = os.environ["TORCHELASTIC_RESTART_COUNT"]
file = open(f"{os.environ['TMPDIR']}/{number}", "w")
file.write("kept")
class Results:
    def __del__(self, write=os.write): write(1, f"finalized in round {number}\\n".encode())
results = Results() if number in "23" else None
sys.excepthook = lambda *_: None
signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
"""
        self.write_script(before_group=code, awaits_probe=True)
        self.start_run()
        self.wait_for_server()
        for number in (signal.SIGALRM, signal.SIGALRM, signal.SIGALRM, signal.SIGUSR2):
            self.assertTrue(self.restart(number)[0]["is_warm"], self.agent.err)
        self.assertEqual([(self.root / name).read_text() for name in "0123"], ["kept"] * 4)
        self.assertEqual(re.findall(rb"finalized in round (.)", self.agent.out), [b"2", b"3"])
        self.assertEqual(self.agent.out.count(b"pickled State"), 4)

    def test_reference_cycles_are_collected_after_an_exception(self) -> None:
        # Like a native stream, the generator saves its data without a __del__ method in the program.
        code = """
def stream(write=os.write, number=os.environ["TORCHELASTIC_RESTART_COUNT"]):
    try:
        yield
    finally:
        write(1, f"closed in round {number}\\n".encode())
cycle = [stream()]
cycle.append(cycle)
next(cycle[0])
sys.excepthook = lambda *_: None
signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
"""
        self.write_script(before_group=code, awaits_probe=True)
        self.start_run()
        self.wait_for_server()
        for _ in range(2):
            self.assertTrue(self.restart(signal.SIGALRM)[0]["is_warm"], self.agent.err)
        self.assertEqual(re.findall(rb"closed in round (.)", self.agent.out), [b"0", b"1"])


class FrameworkTests(WarmTestCase):
    """Stand-ins with the names of frameworks. ``tests/real/frameworks`` runs the real ones."""

    def restart_with(self, packages: str) -> list[Any]:
        self.agent.wait_for_log(f") with torch, {packages}")
        return self.restart_until_warm()

    def test_only_frameworks_that_the_program_imported_are_preloaded(self) -> None:
        for name in ("transformers", "transformers.trainer", "transformers.unused", "timm", "peft", "other", "trl"):
            self.install(name, "dict(os.environ)")
        self.write("job/trl.py", "")
        code = """
os.environ["TRACKER"] = str(os.getpid())
import importlib.util, other, transformers.trainer, trl
importlib.util.find_spec("peft")
try:
    import transformers.missing
except ImportError:
    import timm
"""
        self.write_script(before_dynamo=code)
        self.start_run(ranks=2)
        for report in self.restart_with("transformers, timm"):
            self.assertEqual(report["preloaded"], ["timm", "transformers", "transformers.trainer"])
        self.assertEqual(self.agent.lines("not preloading"), [])

    def test_early_failure_waits_for_the_server(self) -> None:
        self.install(
            "timm", "import time\nwhile 'RANK' not in list(os.environ) and not os.path.exists('go'): time.sleep(0.02)"
        )
        self.write_script(before_dynamo="import timm")
        (cold,) = self.start_run()
        os.kill(cold["pid"], signal.SIGKILL)
        self.agent.wait_for_log("rank 0 exited")
        (self.agent.directory / "go").touch()
        self.assertEqual(self.wait_for_round(1)[0]["preloaded"], ["timm"], self.agent.err)

    def test_import_draws_the_same_random_numbers(self) -> None:
        self.install("lightning", "import random; random.getrandbits(24); random.random()")
        self.write_script(before_torch="import random; random.seed(1); import lightning; result = random.random()")
        (cold,) = self.start_run()
        (warm,) = self.restart_with("lightning")
        self.assertEqual((warm["result"], warm["preloaded"]), (cold["result"], ["lightning"]))

    def test_module_that_reads_a_variable_of_each_rank_is_left_out_with_its_importers(self) -> None:
        self.install("accelerate", "SHARD = os.getenv('SHARD')")
        self.install("peft", "import accelerate, timm")
        self.install("timm")
        code = "os.environ['SHARD'] = os.environ['RANK']; import accelerate, peft; result = accelerate.SHARD"
        self.write_script(before_dynamo=code)
        self.start_run(ranks=2)
        reports = self.restart_with("timm")
        self.assertEqual([(each["result"], each["preloaded"]) for each in reports], [("0", ["timm"]), ("1", ["timm"])])

    def test_patch_before_an_import_takes_effect(self) -> None:
        self.install("accelerate", "from torch.cuda import is_initialized")
        self.install("timm")
        code = "torch.cuda.is_initialized = list; import accelerate, timm; result = accelerate.is_initialized()"
        self.write_script(before_group=code, awaits_probe=True)
        self.start_run()
        self.agent.wait_for_log("with torch, accelerate, timm")
        self.assertEqual(self.restart()[0]["result"], [])
        self.assertIn("replaces torch.cuda.is_initialized", self.agent.wait_for_log("not preloading accelerate"))
        (report,) = self.restart_with("timm")
        self.assertEqual((report["result"], report["preloaded"]), ([], ["timm"]))


class CrowdedHostTests(WarmTestCase):
    """The agent has one core, which its rank needs."""

    def start_importing_rank(self) -> int:
        """Start a rank that imports modules until a file appears. Return the server, which waits for that file too."""
        self.gate = self.root / "gate"
        code = f"""
import __main__, time
while not os.path.exists('{self.gate}'):
    time.sleep(0.02)
    if hasattr(__main__, '__file__'):
        sys.modules[f'module{{len(sys.modules)}}'] = sys
        __import__('importlib.util').util.find_spec('missing')
"""
        self.write("site/torch/__init__.py", PACKAGES["torch/__init__.py"] + code)
        self.ranks = 1
        argv = ("run", "--nproc=1", "--max-restarts=1", "--warm-restart", "--", *self.program)
        wrapper = ("taskset", "--cpu-list", str(min(os.sched_getaffinity(0))))
        self.agent = self.command(*argv, environ=self.environ, wrapper=wrapper)
        return until(lambda: next(filter(is_stopped, self.agent.children()), 0), "the server to pause", COMMAND_TIMEOUT)

    def test_server_pauses_while_the_ranks_import_and_forks_them_with_their_usual_priority(self) -> None:
        self.write_script(before_group="result = os.nice(0), os.sched_getscheduler(0)")
        server = self.start_importing_rank()
        self.gate.touch()
        (cold,) = self.wait_for_round(0)
        self.assertEqual(self.wait_for_server(), server)
        (warm,) = self.restart()
        self.assertEqual((warm["is_warm"], warm["result"]), (True, cold["result"]))

    def test_failure_resumes_the_server_and_the_restart_waits_for_it(self) -> None:
        server = self.start_importing_rank()
        (rank,) = set(self.agent.children()) - {server, self.agent.guardian()}
        os.kill(rank, signal.SIGKILL)
        until(lambda: not is_stopped(server), "the server to resume")
        self.gate.touch()
        self.assertTrue(self.wait_for_round(1)[0]["is_warm"], self.agent.err)

    def test_killed_agent_leaves_no_paused_server(self) -> None:
        server = self.start_importing_rank()
        self.kill_on_cleanup(server)
        self.agent.send_signal(signal.SIGKILL)
        self.wait_for_exits([server])


class ColdStartTests(WarmTestCase):
    def test_unforeseen_variable_restarts_the_rank_cold_until_the_host_stays_cold(self) -> None:
        self.write_script(
            before_torch="if (n := os.environ['TORCHELASTIC_RESTART_COUNT']) != '0': os.environ['OMP_NUM_THREADS'] = n"
        )
        self.start_run()
        while not self.agent.lines("cold start: the program's imports"):
            self.wait_for_server()
            (report,) = self.restart()
            self.assertEqual((report["is_warm"], report["threads"]), (False, str(self.round)))
        self.assertEqual(len(self.agent.lines("OMP_NUM_THREADS; starting")), 2)

    def test_unforeseen_variable_in_a_connected_rank_fails_the_round(self) -> None:
        self.start_run()
        self.wait_for_server()
        self.write_script(before_dynamo="os.environ['TORCH_COMPILE_DISABLE'] = '1'")
        os.kill(self.reports[0]["pid"], signal.SIGKILL)
        (report,) = self.wait_for_round(2)
        self.assertEqual((report["is_warm"], report["disable"]), (False, "1"))
        self.assertIn("TORCH_COMPILE_DISABLE", self.agent.wait_for_log("cold start: torch._dynamo"))

    def test_unsafe_preload_is_left_out_and_the_rest_stay_warm(self) -> None:
        for code, reason in {
            "import torch; torch.cuda.is_initialized = lambda: True": "initialized CUDA",
            "import threading, time; threading.Timer(600, print).start()": "started a thread",
            "file = open(__file__)": "library.py open",
            "import random; random.seed(0)": "random number generator",
            "import os; os.getenv('RANK')": "library was preloaded with a different RANK",
            "import torch; torch.default_generator.random()": "random number generator",
            "import os; os._exit(3)": "the fork server exited",
            "import neighbour": "No module named 'neighbour'",
        }.items():
            with self.subTest(reason):
                self.write("site/library.py", code)
                self.start_run("--preload=library,colorsys")
                self.assertIn(reason, self.agent.wait_for_log("not preloading library"))
                self.agent.wait_for_log("with torch, colorsys")
                self.assertTrue(self.restart()[0]["is_warm"], self.agent.err)
                self.agent.send_signal(signal.SIGTERM)

    def test_unsafe_torch_makes_restarts_cold(self) -> None:
        self.write("site/torch/cuda.py", "def is_initialized(): return True")
        self.start_run()
        self.agent.wait_for_log("restarts will be cold")
        self.assert_restart_is_cold("importing torch initialized CUDA")

    def start_idle_server(self) -> int:
        """Start a run, and return its server once the agent has no reason to query it before the next round.

        If the server were ready before the rank's last import, the agent could notice a fault in time to replace it.
        """
        gate = self.root / "gate"
        # Only the server imports torch before the script has started.
        waits = f"while not hasattr(__main__, '__file__') and not os.path.exists('{gate}'): time.sleep(0.02)"
        self.write("site/torch/__init__.py", f"{PACKAGES['torch/__init__.py']}import __main__, time\n{waits}")
        self.start_run()
        gate.touch()
        return self.wait_for_server()

    def test_stale_or_dead_server_is_replaced(self) -> None:
        self.write_script(has_group=False)
        self.start_idle_server()
        self.write("site/torch/cuda.py", "def is_initialized(): return 0")
        self.assert_restart_is_cold("cuda.py changed")
        self.wait_for_server()
        self.write("site/other-1.0.dist-info/METADATA", "")
        self.assert_restart_is_cold("the packages in .* changed")
        os.kill(self.wait_for_server(), signal.SIGKILL)
        self.assert_restart_is_cold("the fork server (exited|did not reply)")
        server = self.wait_for_server()
        self.assertTrue(self.restart()[0]["is_warm"])
        # The rank does not depend on the server that forked it.
        os.kill(server, signal.SIGKILL)
        self.wait_for_exits([server])
        self.agent.send_signal(signal.SIGUSR1)
        self.agent.wait_for_output(b"got SIGUSR1")
        self.assert_restart_is_cold("showed no progress")

    def test_frozen_server_is_killed(self) -> None:
        os.kill(server := self.start_idle_server(), signal.SIGSTOP)
        self.assert_restart_is_cold("did not reply")
        self.wait_for_exits([server])

    def test_module_that_hides_a_preloaded_one_is_used(self) -> None:
        self.write("site/neighbour.py", "VALUE = 'installed'")
        self.start_run("--preload=neighbour")
        self.assertIn("job/neighbour.py hides", self.agent.wait_for_log("not preloading neighbour"))
        self.assertEqual(self.restart_until_warm()[0]["neighbour"], 1)
        (self.root / "job/neighbour.py").unlink()
        self.start_run("--preload=neighbour")
        self.wait_for_server()
        self.write("vendor/neighbour.py", "VALUE = 'vendored'")
        self.write_script(before_torch=f"sys.path.insert(0, '{self.root}/vendor'); import neighbour")
        self.assertEqual(self.restart()[0]["neighbour"], "vendored")

    def test_other_programs_run_cold(self) -> None:
        command = self.command("run", "-n", "1", "--warm-restart", "--", "true")
        self.assertEqual(command.wait(), 0)
        self.assertRegex(command.err, "restarts will be cold: .*true is not Python")


class SpareTests(WarmTestCase):
    def promote_spare(self) -> Any:
        options = ("--min-rank-start=1", "--target-ranks=1", "--spare-ranks=1", "--max-restarts=1")
        self.port = self.start("--open-admission", *options).port
        first = self.join(self.port, "first", program=("sleep", "600"))
        first.wait_for_log("the world has formed")
        self.ranks = 1
        self.agent = self.join(self.port, "spare", "--warm-restart", program=self.program, environ=self.environ)
        self.agent.wait_for_log("as a spare")
        self.server = self.wait_for_server()
        first.send_signal(signal.SIGTERM)
        return self.wait_for_round(1)[0]

    def test_spare_starts_warm_and_an_operator_restart_renews_its_server(self) -> None:
        self.assertTrue(self.promote_spare()["is_warm"], self.agent.err)
        self.assertEqual(self.command("restart", f"{LOOPBACK}:{self.port}").wait(), 0)
        self.assertFalse(self.wait_for_round(2)[0]["is_warm"])
        self.agent.wait_for_log("cold start: an operator's restart")
        self.assertNotEqual(self.wait_for_server(), self.server)

    def test_spare_detects_a_lazy_imports_variable_before_it_connects(self) -> None:
        self.write_script(before_group="os.environ.setdefault('CACHE', 'mine')")
        report = self.promote_spare()
        self.assertEqual((report["is_warm"], report["cache"]), (False, "mine"))
