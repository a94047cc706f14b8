"""``--warm-restart`` with real processes and a small stand-in for torch."""

from __future__ import annotations

import os
import signal

from tests.loopback.process import until
from tests.support.warm_restarts import SpareTestCase, WarmTestCase


class WarmRankTests(WarmTestCase):
    def test_warm_ranks_match_cold_ranks_and_read_edited_code(self) -> None:
        self.environ["PYTHONPATH"] = str(self.root / "site")
        cold = self.start_run(ranks=2, restarts=2)
        server = self.wait_for_server()
        self.write("job/neighbour.py", "VALUE = 2")
        self.write_script(before_group="print('edited')", awaits_probe=True)
        warm = self.restart()
        # A scheduler's signal also reaches the server.
        os.kill(server, signal.SIGUSR1)
        self.agent.send_signal(signal.SIGUSR1)
        until(lambda: self.agent.out.count(b"got SIGUSR1") == 2, "the forwarded signal")
        self.write_script()
        warm += self.restart(signal.SIGUSR2)
        per_round = {"TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_ERROR_FILE", "MASTER_PORT", "FLODL_TW_STEP_FILE"}
        for before, after in zip(cold * 2, warm, strict=True):
            self.assertEqual((before["is_warm"], after["is_warm"], after["neighbour"]), (False, True, 2))
            self.assertEqual(after["process"], before["process"])
            self.assertEqual(after["environ"].keys(), before["environ"].keys())
            self.assertEqual(after["environ"]["PYTHONPATH"], self.environ["PYTHONPATH"])
            changed = {name for name, _ in after["environ"].items() - before["environ"].items()}
            self.assertEqual({name for name in changed - per_round if not name.startswith("FLODL_INTERNAL_")}, set())
        self.assertEqual(len({report["random"] for report in warm}), 4)
        os.kill(warm[-1]["pid"], signal.SIGKILL)
        self.assertEqual(self.agent.wait(), 137)
        self.assertIn("rank 0 exited with code 7", self.agent.err)
        self.assertEqual((self.agent.out.count(b"edited"), self.agent.out.count(b"pickled State")), (2, 1))
        self.assertEqual(len(self.agent.lines("] torch warns")), 6)
        self.assertNotIn("left running", self.agent.err)
        self.wait_for_exits([server])

    def test_killed_agent_leaves_no_module_rank_or_server(self) -> None:
        self.environ["PYTHONPATH"] = str(self.root / "job")
        self.program = (self.program[0], "-m", "train")
        (cold,) = self.start_run()
        server = self.wait_for_server()
        (warm,) = self.restart()
        self.assertEqual((warm["is_warm"], warm["process"]), (True, cold["process"]))
        self.kill_on_cleanup(server, warm["pid"])
        self.agent.send_signal(signal.SIGKILL)
        self.wait_for_exits([server, warm["pid"]])

    def test_launch_forks_ranks_unless_their_arguments_differ(self) -> None:
        self.ranks = 1
        for argument, expected in (("same", (True, "same")), ("${local_rank}", (False, "0"))):
            argv = ("launch", "--standalone", "--max-restarts=1", "--warm-restart", "--no-python", *self.program[:3])
            self.agent = self.command(*argv, argument, environ=self.environ)
            self.wait_for_round(0)
            self.wait_for_server()
            (report,) = self.restart()
            self.assertEqual((report["is_warm"], report["process"][0][1]), expected, self.agent.err)

    def test_variables_set_before_each_import_take_effect(self) -> None:
        self.write_script(
            before_torch="os.environ.update(OMP_NUM_THREADS='3', CUDA_VISIBLE_DEVICES=os.environ['RANK'])",
            before_group="os.environ['TORCH_LOGS'] = 'too late'; os.environ.setdefault('CACHE', 'mine')",
            before_dynamo="os.environ.update(TORCH_COMPILE_DISABLE='1', UNRELATED=str(os.getpid()))",
        )
        self.start_run(ranks=2)
        for rank, report in enumerate(self.restart_until_warm()):
            values = [report[key] for key in ("is_warm", "threads", "logs", "disable", "cache")]
            self.assertEqual(values, [True, "3", None, "1", "mine"])
            self.assertEqual(report["environ"]["CUDA_VISIBLE_DEVICES"], str(rank))

    def test_variable_that_a_preloaded_module_sets_before_torch_takes_effect(self) -> None:
        self.write("site/library.py", "import os; os.environ['OMP_NUM_THREADS'] = '5'; import torch")
        self.write_script(before_torch="import library")
        self.start_run("--preload=library")
        (report,) = self.restart_until_warm()
        self.assertEqual((report["threads"], report["environ"]["OMP_NUM_THREADS"]), ("5", "5"))


class WarmSpareTests(SpareTestCase):
    def test_spare_preloads_the_frameworks_of_the_world_with_its_settings(self) -> None:
        for name in ("transformers", "transformers.trainer", "timm"):
            self.install(name)
        setting = "os.environ['OMP_NUM_THREADS'] = '3'"
        self.write_script(before_torch=setting, before_dynamo="import torch._dynamo, transformers.trainer")
        self.start_world()
        self.start_spare("transformers")
        report = self.promote_spare()
        self.assertEqual(report["preloaded"], ["transformers", "transformers.trainer"], self.agent.err)
        self.assertEqual((report["threads"], report["cache"]), ("3", "default"))
