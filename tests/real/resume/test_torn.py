"""A program that chooses its own checkpoint survives a kill during a save."""

from tests.real.resume.cases import RELEASE_0_9, RELEASE_0_10, ResumeTestCase, list_steps, select_release
from tests.support.full import full_only
from tools.tuning_env import LLAMA_FACTORY


def tear(step):
    return [["optimizer.pt", step, 0, "SIGKILL"]]


class TornCheckpointTests(ResumeTestCase):
    def list_set_aside(self):
        return list(self.directory.glob("out/_incomplete-*/optimizer.pt"))

    def test_search_finds_the_complete_checkpoint_after_a_second_restart(self):
        result = self.launch("--max-restarts 2", features=["searches"], faults=tear(10))
        self.assertEqual((result.steps, result.warnings), (list_steps(1, 10) + list_steps(6, 22), []), result.console)
        self.assertEqual(len(self.list_set_aside()), 1)
        self.assert_undisturbed(result)

    def test_first_save_is_set_aside_without_blaming_a_rank(self):
        failed = self.launch("--max-restarts 1", features=["passes-true"], faults=tear(5))
        (kept,) = self.list_set_aside()
        self.assertIn("all 2 ranks failed with the same error", failed.cause)
        self.assertRegex(failed.cause, f"out/checkpoint-5, .* {kept.parent.name}.* run the job again")
        self.assert_undisturbed(self.launch(features=["passes-true"]))

    def test_program_that_catches_the_error_needs_no_second_restart(self):
        result = self.launch("--max-restarts 1", features=["tries-to-resume"], faults=tear(10))
        self.assertEqual(result.steps, list_steps(1, 10) + list_steps(6, 22), result.console)
        self.assertEqual(self.list_saved(), [20, 22])
        self.assert_undisturbed(result)

    def test_program_that_deletes_its_newest_checkpoint_keeps_the_complete_one(self):
        result = self.launch("--max-restarts 2", features=["searches", "deletes-torn"], faults=tear(10))
        self.assertEqual(result.steps, list_steps(1, 10) + list_steps(6, 22), result.console)
        self.assert_undisturbed(result)

    def test_world_with_an_older_rank_renames_nothing(self):
        self.launch(faults=tear(10))
        for release, rank in ((RELEASE_0_9, 1), (RELEASE_0_10, 0), (RELEASE_0_10, 1)):
            sites = select_release(release, rank)
            self.assert_refused("trainer_state.json", "--hang-timeout 30", features=["searches"], sites=sites)
        self.assert_undisturbed(self.launch("--hang-timeout 30", features=["tries-to-resume"], sites=sites))
        self.assertEqual(self.list_set_aside(), [])


@full_only
class OlderTornCheckpointTests(TornCheckpointTests):
    environment = LLAMA_FACTORY.directory
