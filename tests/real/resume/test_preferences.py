"""TRL's trainers with a reference model resume exactly, or are refused."""

from tests.real.frameworks.cases import PRELOADED
from tests.real.resume.cases import ResumeTestCase, kill_after, list_steps
from tests.support.full import full_only
from tools.tuning_env import LLAMA_FACTORY, TRL

SYNCED = {"sync_ref_model": True, "ref_model_sync_steps": 5}
PRECOMPUTED = {"features": ["no-reference"], "arguments": {"precompute_ref_log_probs": True}}


class PreferenceTestCase(ResumeTestCase):
    environment = TRL.directory
    preloaded = (*PRELOADED, "peft")
    script = "preferences.py"

    def restart(self, *steps, **case):
        return self.launch("--max-restarts 3", ranks=1, faults=kill_after(*steps), **case)


class PreferenceTests(PreferenceTestCase):
    def test_synced_reference_is_refused_once_it_has_changed(self):
        refused = self.restart(4, 7, arguments=SYNCED)
        self.assertEqual(refused.steps, [*list_steps(1, 4), *list_steps(4, 7)], refused.console)
        self.assertIn("unable to resume from step 5 on", *refused.warnings)
        self.assertRegex(refused.cause, "(?s)checkpoint-6: .*turn off sync_ref_model.*not restarting")

        self.override(refused.cause)
        result = self.restart(10)
        self.assertEqual((result.status, result.steps), (0, [*list_steps(7, 10), 10, 11, 12]), result.console)

    @full_only
    def test_precomputed_reference(self):
        self.assert_undisturbed(self.restart(7, **PRECOMPUTED), ranks=1, **PRECOMPUTED)

    @full_only
    def test_grpo_in_a_later_epoch(self):
        self.assert_undisturbed(self.restart(7, features=["grpo"]), ranks=1, features=["grpo"])


@full_only
class OlderPreferenceTests(PreferenceTests):
    environment = LLAMA_FACTORY.directory

    def test_precomputed_reference(self):
        refused = self.restart(7, **PRECOMPUTED)
        self.assertIn("unable to resume", *refused.warnings)
        self.assertIn("give the trainer a ref_model", refused.cause)

        self.override(refused.cause)
        result = self.launch(ranks=1, arguments=PRECOMPUTED["arguments"])
        self.assert_undisturbed(result, ranks=1, **PRECOMPUTED)
