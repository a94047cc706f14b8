"""Spares and replacements preload what the world imported, with a small stand-in for torch."""

from __future__ import annotations

import os
import signal

from tests.loopback.agents import COMMAND_TIMEOUT, Command
from tests.loopback.process import LOOPBACK, until
from tests.support.ports import free_port
from tests.support.warm_restarts import SpareTestCase


class LearningTests(SpareTestCase):
    def test_framework_that_sets_a_variable_before_torch_is_warm(self) -> None:
        self.install("lightning", "os.environ['PYTORCH_NVML_BASED_CUDA_CHECK'] = '1'\nimport torch._dynamo")
        self.write_script(before_torch="import lightning")
        self.start_world()
        self.start_spare("lightning")
        report = self.promote_spare()
        self.assertEqual(report["preloaded"], ["lightning"], self.agent.err)
        self.assertEqual(report["environ"]["PYTORCH_NVML_BASED_CUDA_CHECK"], "1")

    def test_preloads_end_before_a_variable_that_cannot_be_shared(self) -> None:
        self.install("timm")
        self.install("peft", "import torch; TOKEN = (torch.getenv(b'HF_TOKEN') or b'').decode()")
        code = "import timm; os.environ['HF_TOKEN'] = 'secret'; import peft; result = peft.TOKEN"
        self.write_script(before_torch="os.environ['WANDB_PROJECT'] = 'mine'", before_dynamo=code)
        self.start_world()
        self.start_spare("timm")
        report = self.promote_spare()
        self.assertEqual((report["preloaded"], report["result"]), (["timm"], "secret"), self.agent.err)

    def test_rank_with_another_value_than_the_world_starts_again_cold(self) -> None:
        self.install("timm", "import torch; THREADS = torch.getenv(b'MKL_NUM_THREADS').decode()")
        code = "os.environ['MKL_NUM_THREADS'] = os.environ['TORCHELASTIC_RESTART_COUNT']; import timm"
        self.write_script(before_group=f"{code}; result = timm.THREADS")
        self.start_world()
        self.start_spare("timm")
        report = self.promote_spare()
        self.assertEqual((report["is_warm"], report["result"]), (False, "1"))

    def test_spare_skips_what_it_lacks_or_did_not_request_and_its_own_datasets_module(self) -> None:
        for name in ("timm", "library", "peft", "peft.tuners"):
            self.install(name)
        self.write("more-packages/datasets.py", "")
        self.write("own/datasets.py", "open(__file__ + '.imported', 'w').close()")
        self.environ["PYTHONPATH"] = str(self.root / "more-packages")
        self.write_script(before_dynamo="import datasets, library, peft.tuners, timm")
        self.start_world("--preload=library").wait_for_log("datasets, peft, timm")
        (self.root / "site/peft").rename(self.root / "removed")
        self.environ["PYTHONPATH"] = str(self.root / "own")
        self.write_script(before_dynamo="import timm")
        self.start_spare("timm")
        self.assertEqual(self.promote_spare()["preloaded"], ["timm"], self.agent.err)
        self.assertEqual((self.agent.lines("not preloading"), list(self.root.glob("own/*.imported"))), ([], []))

    def test_replacement_imports_while_it_waits_for_its_predecessor(self) -> None:
        self.install("timm")
        self.write_script(before_dynamo="import timm")
        self.start_world()
        self.start_spare("timm", host="first")
        self.assertEqual(self.agent.lines("joined"), [])
        self.assertEqual(self.promote_spare()["preloaded"], ["timm"], self.agent.err)

    def test_extra_node_of_a_fixed_size_job_imports_while_it_is_refused(self) -> None:
        self.install("timm")
        self.write_script(before_dynamo="import timm")
        self.ranks, endpoint = 1, f"--rdzv-endpoint={LOOPBACK}:{free_port()}"

        def launch(host: str) -> Command:
            options = ("--nnodes=2", "--max-restarts=1", "--rdzv-backend=c10d", endpoint, "--warm-restart")
            return self.command(
                "launch", *options, f"--host={host}", "--no-python", *self.program, environ=self.environ
            )

        launch("head").wait_for_log("joined")
        self.first = self.agent = launch("first")
        self.wait_for_round(0)
        self.agent = launch("extra")
        self.agent.wait_for_log("is full")
        self.agent.wait_for_log("with torch, timm")
        self.assertEqual(self.promote_spare()["preloaded"], ["timm"], self.agent.err)

    def test_spare_with_a_session_learns_a_later_import_and_stays_warm_after_its_promotion(self) -> None:
        self.install("timm")
        code = "signal.signal(signal.SIGALRM, lambda *_: __import__('timm'))"
        self.write_script(before_dynamo=f"import torch._dynamo; {code}", awaits_probe=True)
        self.write("token", "ab" * 16)
        (self.root / "token").chmod(0o600)
        token = f"--token-file={self.root}/token"
        self.admission = (token, "--resume-timeout=60", f"--state-dir={self.root}/state", f"--port={free_port()}")
        self.start_world(token, "--master-addr=rank0")
        self.start_spare("torch", token, "--master-addr=rank0")
        os.kill(self.reports[0]["pid"], signal.SIGALRM)
        self.agent.wait_for_log("with torch, timm")
        self.assertEqual(self.promote_spare()["preloaded"], ["timm"], self.agent.err)
        self.assertEqual(self.restart(signal.SIGKILL)[0]["preloaded"], ["timm"], self.agent.err)


class ConflictTests(SpareTestCase):
    """The spare's rank differs from the one whose imports it preloaded. Its promotion uses the job's only restart."""

    def promote_with(self, **parts: str) -> None:
        self.install("timm", "from torch.cuda import is_initialized; LEVEL = os.getenv('LEVEL')")
        self.write_script(**parts, awaits_probe=True)
        self.start_world(restarts=1)
        self.environ["IS_SPARE"] = "1"
        self.start_spare("timm")
        self.first.send_signal(signal.SIGTERM)

    def assert_trains_cold(self, number: int, result: object) -> None:
        (report,) = self.wait_for_round(number)
        self.assertEqual((report["is_warm"], report["result"]), (False, result), self.agent.err)

    def test_variable_set_after_connecting_costs_no_restart_and_the_module_is_preloaded_again(self) -> None:
        self.promote_with(
            before_group="signal.signal(signal.SIGTERM, lambda *_: None) if os.getenv('IS_SPARE') else None",
            before_dynamo="if os.getenv('IS_SPARE'): os.environ['LEVEL'] = 'error'\nimport timm; result = timm.LEVEL",
        )
        self.assert_trains_cold(2, "error")
        until(lambda: len(self.agent.lines("with torch, timm")) > 1, "the new fork server", COMMAND_TIMEOUT)
        self.assertEqual(self.agent.lines("not preloading"), [])

    def test_module_that_the_world_imported_before_connecting_costs_no_restart(self) -> None:
        self.promote_with(
            before_group="if not os.getenv('IS_SPARE'): import timm",
            before_dynamo="os.environ['LEVEL'] = 'error'; import timm; result = timm.LEVEL",
        )
        self.assert_trains_cold(2, "error")

    def test_patch_after_connecting_costs_no_restart(self) -> None:
        self.promote_with(before_dynamo="torch.cuda.is_initialized = list; import timm; result = timm.is_initialized()")
        self.assert_trains_cold(2, [])

    def test_variable_set_before_connecting_needs_no_new_round(self) -> None:
        code = "if os.getenv('IS_SPARE'): os.environ['LEVEL'] = 'error'\nimport timm; result = timm.LEVEL"
        self.promote_with(before_group=code)
        self.assert_trains_cold(1, "error")

    def test_module_that_only_the_world_imports_is_harmless(self) -> None:
        self.promote_with(before_dynamo="if os.getenv('IS_SPARE'): os.environ['LEVEL'] = 'error'\nelse: import timm")
        self.assertEqual(self.wait_for_round(1)[0]["preloaded"], ["timm"], self.agent.err)
