"""A model whose weights transformers renames, splits or merges when it saves is restored exactly."""

import faulthandler
import json
import os
import subprocess

from tests.real.frameworks.cases import ENVIRON
from tests.real.resume.cases import PROGRAMS, ResumeTestCase, kill_after, list_steps
from tests.real.torch.cases import LONG
from tests.support.full import full_only
from tools import torch_env
from tools.tuning_env import LLAMA_FACTORY

MODEL_CACHE = {"HF_HUB_CACHE": str(torch_env.CACHE / "models")}
DOWNLOAD = "import sys, transformers; transformers.AutoModel.from_pretrained(sys.argv[1])"
MAX_SWEEP_SECS = 3600


class ExpertsTests(ResumeTestCase):
    def test_weights_are_restored_before_the_programs_callbacks(self):
        faults = [["step", 13, 0, "SIGKILL"]]
        result = self.launch("--max-restarts 1", model="experts", features=["reads-model"], faults=faults)
        self.assertEqual(result.steps, list_steps(1, 13) + list_steps(11, 22), result.console)
        self.assert_undisturbed(result, model="experts")
        digests = [path.read_text() for path in self.directory.glob("*ed-10-?")]
        self.assertEqual(digests, digests[:1] * 4)

    def test_trainer_that_creates_the_model_or_loads_its_own_weights(self):
        for features in (["model-init"], ["exporting"], ["model-init", "exporting"]):
            self.directory = self.create_temp_dir()
            case = {"model": "experts", "features": features}
            self.crash(**case)
            result = self.launch(**case)
            self.assert_undisturbed(result, **case)
            self.assertEqual("weights that Trainer had skipped" in result.console, features == ["model-init"])

    def test_script_that_resumes_by_itself_without_the_option(self):
        case = {"model": "experts", "features": ["searches"]}
        self.launch("--max-restarts 1", has_option=False, faults=kill_after(7, 13), **case)
        result = self.launch(has_option=False, **case)
        self.assertEqual(result.steps, list_steps(11, 22), result.console)
        self.assert_undisturbed(result, model="experts")

    def test_best_model_is_loaded_whole(self):
        best = {"load_best_model_at_end": True, "eval_strategy": "steps", "eval_steps": 5, "max_steps": 15}
        result = self.launch(model="experts", features=["reads-model"], arguments=best, has_option=False)
        state = json.loads((self.directory / "out/checkpoint-15/trainer_state.json").read_text())
        self.assertLess(state["best_global_step"], 15)
        self.assertEqual(result.models, [(self.directory / f"saved-{state['best_global_step']}-0").read_text()])

    @full_only
    def test_failed_conversion_without_the_option_ends_only_the_job_that_wrote_the_checkpoint(self):
        case = {"model": "experts", "features": ["searches"], "broken_ranks": [0], "has_option": False}
        refused = self.launch("--max-restarts 3", faults=kill_after(7), **case)
        self.assertEqual(refused.steps, list_steps(1, 7), refused.console)
        self.assertIn("not restarting", refused.cause)

        result = self.launch(**case)
        self.assertEqual(result.status, 0, result.console)
        self.assertIn("raised ImportError", *result.warnings)

    def test_adopted_checkpoint(self):
        self.crash(model="experts", has_option=False)
        self.override(self.assert_refused("without --auto-resume", model="experts"))
        self.assert_undisturbed(self.launch(model="experts"), model="experts")

    def test_checkpoint_that_the_program_names(self):
        for checkpoint in ("out/checkpoint-5", True):
            self.directory = self.create_temp_dir()
            self.crash(model="experts", has_option=False)
            self.assert_undisturbed(self.launch(model="experts", checkpoint=checkpoint), model="experts")

    def test_failed_conversion_is_final_only_if_it_fails_on_every_rank(self):
        self.crash(model="experts")
        for ranks, is_final in (([1], False), ([0, 1], True)):
            cause = self.assert_refused("raised ImportError", "--max-restarts 1", model="experts", broken_ranks=ranks)
            self.assertEqual("not restarting" in cause, is_final, cause)


class UnmatchedTests(ResumeTestCase):
    """The program saves its weights under names of its own, and resumes without the option."""

    KEYS = "'inner.lm_head.weight', but lacks the model's 'transformer.h.0.attn.c_attn.bias'"

    def restart(self, *features):
        features = ["renaming", "searches", *features]
        return self.launch("--max-restarts 3", has_option=False, faults=kill_after(7), features=features)

    def test_own_checkpoint_is_refused_and_another_jobs_is_reported(self):
        refused = self.restart()
        self.assertEqual((refused.status, refused.steps), (1, list_steps(1, 7)), refused.console)
        self.assertIn(self.KEYS, " ".join(refused.cause.split()))
        self.assertIn("not restarting", refused.cause)

        result = self.restart()
        self.assertEqual(result.status, 0, result.console)
        self.assertIn(f"{self.KEYS}. Unless the program has loaded them", *result.warnings)

    def test_program_may_load_them_itself(self):
        result = self.restart("loads-itself", "saves-bfloat16")
        self.assertEqual((result.status, result.warnings), (0, []), result.console)

    @full_only
    def test_checkpoint_without_a_stamp_is_reported_unless_the_program_loads_it(self):
        for features, count in ((["renaming"], 1), (["renaming", "loads-itself"], 0)):
            self.directory = self.create_temp_dir()
            self.launch("--no-probe", has_option=False, faults=kill_after(7), features=features)
            result = self.launch(has_option=False, features=features, checkpoint=True)
            self.assertEqual((result.status, len(result.warnings)), (0, count), result.console)

    @full_only
    def test_best_model_is_reported(self):
        best = {"load_best_model_at_end": True, "eval_strategy": "steps", "eval_steps": 5, "max_steps": 15}
        result = self.launch(has_option=False, features=["renaming"], arguments=best)
        self.assertIn(self.KEYS, *result.warnings)


class ConversionTests(ResumeTestCase):
    min_restored = 194

    def run_program(self, name, secs=LONG, **variables):
        environ = self.environ | {"HOME": str(self.directory), **variables}
        command = self.command(
            "launch", "--auto-resume", "--no-python", *self.program(PROGRAMS / name), environ=environ
        )
        self.assertEqual(command.wait(secs), 0, command.err)
        return command

    def test_unusual_models(self):
        self.assertRegex(self.run_program("unusual.py").err, r"Ran [1-9][0-9]* tests")

    @full_only
    def test_whole_table(self):
        # On a slow machine, this outlasts pytest's limit for one test.
        faulthandler.cancel_dump_traceback_later()
        command = self.run_program("sweep.py", MAX_SWEEP_SECS, MODES="pretrained")
        outcomes = json.loads(command.out)["pretrained"]
        self.assertEqual((outcomes.get("wrong"), outcomes.get("refused")), (None, None), command.err)
        self.assertGreaterEqual(len(outcomes["restored"]), self.min_restored)


@full_only
class OlderConversionTests(ConversionTests):
    environment = LLAMA_FACTORY.directory
    min_restored = 14


@full_only
class PretrainedTests(ResumeTestCase):
    environ = ENVIRON | MODEL_CACHE

    def assert_survives_a_kill(self, name):
        # Only the download gets the machine's settings for proxies and certificates.
        subprocess.run([self.python, "-c", DOWNLOAD, name], env=os.environ | MODEL_CACHE, check=True, timeout=1800)
        case = {"model": name, "arguments": {"max_steps": 4, "save_steps": 2, "learning_rate": 1e-4}}
        for has_option, features in ((True, []), (False, ["searches"])):
            self.directory = self.create_temp_dir()
            faults = kill_after(3)
            result = self.launch("--max-restarts 1", has_option=has_option, features=features, faults=faults, **case)
            self.assertEqual(result.steps, [1, 2, 3, 3, 4], result.console)
            self.assert_undisturbed(result, **case)

    def test_bert(self):
        self.assert_survives_a_kill("google-bert/bert-base-uncased")

    def test_vit(self):
        self.assert_survives_a_kill("google/vit-base-patch16-224")

    def test_distilgpt2(self):
        self.assert_survives_a_kill("distilbert/distilgpt2")
