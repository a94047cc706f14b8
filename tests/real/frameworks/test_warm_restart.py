"""``--warm-restart`` preloads the real frameworks without ``--preload``, and does not change what they compute."""

from __future__ import annotations

import signal

from tests.loopback.process import until
from tests.real.frameworks.cases import ENVIRON, FrameworkTestCase
from tests.real.torch.cases import LONG
from tests.support.full import full_only


class WarmRestartTests(FrameworkTestCase):
    def compare_rounds(self, framework: str) -> list[str]:
        """Check that the cold and the warm round agree, and return the preloaded frameworks."""
        program = self.program("warm.py", framework, fresh=True)
        command = self.command("run", "-n", "2", "--max-restarts=1", "--warm-restart", "--", *program, environ=ENVIRON)

        def is_ready() -> bool:
            has_trained = len(self.read_reports(command)) >= 2
            return self.is_preloaded(command, "torchvision") and has_trained

        until(is_ready, "the fork server", LONG)
        (command.directory / "fail").touch()
        reports = self.wait_for_reports(command)
        self.assertEqual(len(reports), 4)
        for cold, warm in (reports[:2], reports[2:]):
            self.assertEqual(cold, warm | {"preloaded": []})
        self.assertEqual(reports[1]["preloaded"], reports[3]["preloaded"])
        return reports[1]["preloaded"]

    def test_trainer(self) -> None:
        expected = ["accelerate", "torchvision", "transformers.models.gpt2.modeling_gpt2", "transformers.trainer"]
        self.assertEqual(self.compare_rounds("trainer"), expected)

    @full_only
    def test_lightning(self) -> None:
        self.assertEqual(self.compare_rounds("lightning"), ["lightning", "torchvision"])


class WarmSpareTests(FrameworkTestCase):
    def compare_spare(self, framework: str, package: str) -> list[str]:
        """Check that a promoted spare agrees with the cold rank that it replaces, and return what it had preloaded."""
        options = ("--min-rank-start=2", "--target-ranks=2", "--spare-ranks=1", "--max-restarts=1")
        port, directory = self.start("--open-admission", *options).port, self.create_temp_dir()
        program = self.program("warm.py", framework, str(directory), fresh=True)
        first = self.host(port, "first", 1, "--warm-restart", program=program)
        first.wait_for_log("joined")
        second = self.host(port, "second", 1, "--warm-restart", "--stop-grace=1", program=program)
        until(lambda: len(self.read_reports(first, second)) == 2, "the first round", LONG)
        spare = self.host(port, "spare", 1, "--warm-restart", program=program)
        until(lambda: self.is_preloaded(spare, package), "the spare's fork server", LONG)
        second.send_signal(signal.SIGKILL)
        self.assertEqual((first.wait(LONG), spare.wait(LONG)), (0, 0), spare.err)
        (cold,), (warm,) = self.read_reports(second), self.read_reports(spare)
        self.assertEqual(cold, warm | {"preloaded": []})
        return warm["preloaded"]

    @full_only
    def test_trainer(self) -> None:
        expected = ["accelerate", "torchvision", "transformers.models.gpt2.modeling_gpt2", "transformers.trainer"]
        self.assertEqual(self.compare_spare("trainer", "transformers"), expected)

    def test_lightning(self) -> None:
        self.assertEqual(self.compare_spare("lightning", "lightning"), ["lightning", "torchvision"])
