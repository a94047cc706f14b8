"""A program that chooses its own checkpoint gets it, even if a kill has left it half written."""

import json
import subprocess

from tests.real.resume.cases import ResumeTestCase, list_steps
from tests.support.full import full_only
from tools.tuning_env import LLAMA_FACTORY


def tear(step):
    return [["optimizer.pt", step, 0, "SIGKILL"]]


class TornCheckpointTests(ResumeTestCase):
    def read_remedy(self):
        """Return the command that ``logs`` shows after the job has ended."""
        logs = self.command("logs", "--job", self.read_job_id(), environ={"HOME": str(self.directory)})
        logs.wait()
        (line,) = (line for line in logs.out.decode().splitlines() if "half written" in line)
        return line.partition(" run: ")[2]

    def read_job_id(self):
        report = self.command("report", "--json", environ={"HOME": str(self.directory)})
        report.wait()
        return json.loads(report.out)["job_id"]

    def test_job_resumes_after_the_printed_command(self):
        self.directory /= "the user's $files"
        self.directory.mkdir()
        self.launch(faults=tear(10))
        for feature in ("searches", "passes-true"):
            self.assert_refused("checkpoint-10/trainer_state.json", features=[feature])
            command = self.read_remedy()

        subprocess.run(["sh", "-c", command], check=True)
        result = self.launch(features=["searches"])
        self.assertEqual((result.steps, result.warnings), (list_steps(6, 22), []), result.console)
        self.assert_undisturbed(result)

    def test_remedy_is_printed_even_if_another_rank_fails_first(self):
        self.launch(faults=tear(10))
        self.assertIn("half written", *self.launch(features=["passes-true", "slow-disk"]).warnings)

    def test_summary_and_report_point_to_the_manual_after_a_restart(self):
        result = self.launch("--max-restarts 1", features=["searches"], faults=tear(10))
        report = self.command("report", environ={"HOME": str(self.directory)})
        report.wait()
        for text in (result.console.partition("job failed after")[2], report.out.decode()):
            self.assertIn('may be half written; see "A half-written checkpoint"', text)

    def test_only_checkpoint_resumes_without_a_torn_rng_state(self):
        case = {"features": ["searches"], "arguments": {"save_total_limit": 1}}
        self.crash(**case)
        torn = self.directory / "out/checkpoint-10/rng_state_1.pth"
        torn.write_bytes(torn.read_bytes()[:100])
        self.assertIn("no other is left", *self.launch(**case).warnings)

        torn.unlink()
        result = self.launch(**case)
        self.assertEqual((result.status, result.steps), (0, list_steps(11, 22)), result.console)

    def test_program_that_catches_the_error_resumes_from_the_complete_checkpoint(self):
        result = self.launch("--max-restarts 1", features=["tries-to-resume"], faults=tear(10))
        self.assertEqual(result.steps, list_steps(1, 10) + list_steps(6, 22), result.console)
        self.assertEqual(self.list_saved(), [20, 22])
        self.assert_undisturbed(result)

    def test_program_that_discards_its_newest_checkpoint_keeps_the_complete_one(self):
        result = self.launch("--max-restarts 1", features=["searches", "discards-torn"], faults=tear(10))
        self.assertEqual(result.steps, list_steps(1, 10) + list_steps(6, 22), result.console)
        self.assert_undisturbed(result)


@full_only
class OlderTornCheckpointTests(TornCheckpointTests):
    environment = LLAMA_FACTORY.directory
