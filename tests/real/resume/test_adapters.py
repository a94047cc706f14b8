"""PEFT's adapters resume exactly, or get a warning or a remedy. A stand-in tells PEFT that it has GPUs."""

import shutil

from tests.real.frameworks.cases import PRELOADED
from tests.real.resume.cases import RELEASE_0_10, ResumeTestCase, list_steps, select_release
from tests.support.full import full_only
from tools.tuning_env import LLAMA_FACTORY, TRL

TWO_KILLS = [["step", 7, 0, "SIGKILL"], ["step", 13, 0, "SIGKILL"]]


class AdapterTestCase(ResumeTestCase):
    environment = TRL.directory
    preloaded = (*PRELOADED, "peft")

    def assert_resumes_twice(self, *features, model="lora", has_option=True):
        case = {"model": model, "features": ["adapter-devices", *features]}
        result = self.launch("--max-restarts 2", faults=TWO_KILLS, has_option=has_option, **case)
        self.assertEqual(result.steps, list_steps(1, 7) + list_steps(6, 13) + list_steps(11, 22), result.console)
        self.assertEqual(result.warnings, [])
        self.assertEqual(set((self.directory / "devices").read_text().split()), {"cpu"})
        self.assert_undisturbed(result, **case)
        return [line for line in result.corrections if "adapter" in line]

    def read_digest(self, event, step, rank=0):
        return (self.directory / f"{event}-{step}-{rank}").read_text()

    def assert_loaded_exactly(self, step):
        for rank in range(2):
            self.assertEqual(self.read_digest("loaded", step, rank), self.read_digest("saved", step))

    def assert_widened_adapter_keeps_training(self, feature):
        features = ["reads-model", "adapter-devices", "narrow-after-restart", feature]
        result = self.launch("--max-restarts 2", model="lora", features=features, faults=TWO_KILLS)
        self.assertEqual(result.status, 0, result.console)
        self.assertEqual(set((self.directory / "devices").read_text().split()), {"cpu"})
        self.assert_loaded_exactly(5)
        self.assert_loaded_exactly(10)
        self.assertEqual(len({self.read_digest("saved", step) for step in (5, 10, 15, 20)}), 4)
        return result

    def assert_warns_and_fails_to_resume(self, feature, remedy):
        case = {"model": "lora", "features": [feature], "arguments": {"remove_unused_columns": False}}
        self.assertIn(remedy, *self.crash(**case).warnings)
        result = self.launch(**case)
        self.assertEqual((result.status, result.steps), (1, []), result.console)


class AdapterTests(AdapterTestCase):
    def test_adapter_resumes_twice_through_host_memory(self):
        self.assertEqual(self.assert_resumes_twice(), [])

    def test_bfloat16_adapter_keeps_its_dtype(self):
        lines = self.assert_resumes_twice("searches", model="bfloat16-lora", has_option=False)
        self.assertEqual(lines, ["restored an adapter in its saved dtype, which PEFT would widen to float32"] * 2)

    @full_only
    def test_float16_adapter_keeps_its_dtype(self):
        # Adam's epsilon underflows in float16.
        case = {"model": "float16-lora", "ranks": 1, "arguments": {"optim": "sgd"}}
        self.assert_undisturbed(self.launch("--max-restarts 2", faults=TWO_KILLS, **case), **case)

    @full_only
    def test_program_that_keeps_the_dtype_itself(self):
        self.assert_resumes_twice("keeps-dtype", model="bfloat16-lora")

    @full_only
    def test_two_adapters_from_model_init_in_a_program_that_searches(self):
        self.assert_resumes_twice("model-init", "second-adapter", "searches")

    def test_job_that_an_earlier_release_refused_continues(self):
        case = {"model": "bfloat16-lora", "features": ["reads-model"]}
        refused = self.launch("--max-restarts 2", faults=TWO_KILLS, sites=select_release(RELEASE_0_10, 0, 1), **case)
        self.assertIn("did not restore the weights", refused.cause)

        result = self.launch(**case)
        self.assertEqual((result.status, result.steps), (0, list_steps(11, 22)), result.console)
        self.assert_loaded_exactly(10)

    def test_lora_plus_keeps_training(self):
        self.assert_widened_adapter_keeps_training("lora-plus")

    def test_parameters_for_an_optimizer_class_keep_training(self):
        self.assert_widened_adapter_keeps_training("optimizer-class")

    def test_own_adagrad_trains_like_that_of_trainer(self):
        own = self.assert_widened_adapter_keeps_training("own-adagrad")
        case = {"model": "lora", "features": ["narrow-after-restart"], "arguments": {"optim": "adagrad"}}
        case["faults"] = TWO_KILLS
        self.assertEqual(own.models, self.launch("--max-restarts 2", directory=self.create_temp_dir(), **case).models)

    def test_own_optimizer_keeps_training_after_a_failed_load(self):
        features = ["lora-plus", "narrow-after-restart", "reads-model", "searches", "discards-torn"]
        faults = [["optimizer.pt", 10, 0, "SIGKILL"]]
        result = self.launch("--max-restarts 1", model="lora", features=features, faults=faults)
        self.assertEqual(result.status, 0, result.console)
        self.assertNotEqual(self.read_digest("saved", 15), self.read_digest("saved", 20))

    def test_program_that_relies_on_the_widening_trains_in_float32(self):
        self.assert_resumes_twice("bfloat16-base", "narrowing")

    def test_recreated_adapter_trains_in_float32(self):
        self.assert_resumes_twice("bfloat16-base", "recreating")

    def test_rounded_checkpoint_is_refused_unless_it_has_no_checksum(self):
        case = {"model": "lora", "features": ["bfloat16-base", "rounding", "searches"]}
        self.crash(**case)
        case["model"] = "bfloat16-lora"
        self.assert_refused("did not restore the weights", **case)

        (self.directory / "out/_flodl_tw_resume.json").unlink()
        copy = shutil.copytree(self.directory, self.create_temp_dir() / "copy")
        result = self.launch(**case)
        self.assertEqual((result.status, result.steps), (0, list_steps(11, 22)), result.console)
        case["features"].append("keeps-dtype")
        self.assertEqual(result.models, self.launch(directory=copy, has_option=False, **case).models)

    def test_adapter_of_transformers_gets_a_warning(self):
        self.assert_warns_and_fails_to_resume("add-adapter", "get_peft_model")

    @full_only
    def test_compiled_adapter_gets_a_warning(self):
        self.assert_warns_and_fails_to_resume("compiled", "torch_compile")

    def test_subclass_with_its_own_load_gets_no_warning(self):
        self.assertEqual(self.crash(model="lora", features=["add-adapter", "exporting"]).warnings, [])


@full_only
class OlderAdapterTests(AdapterTestCase):
    environment = LLAMA_FACTORY.directory

    def test_adapter_resumes_twice_through_host_memory(self):
        self.assert_resumes_twice()

    def test_bfloat16_adapter_keeps_its_dtype(self):
        self.assert_resumes_twice(model="bfloat16-lora")

    def test_own_adagrad_keeps_training(self):
        self.assert_widened_adapter_keeps_training("own-adagrad")

    def test_program_that_relies_on_the_widening_trains_in_float32(self):
        self.assert_resumes_twice("bfloat16-base", "narrowing")

    def test_recreated_adapter_is_refused(self):
        case = {"model": "lora", "features": ["bfloat16-base", "recreating"]}
        self.crash(**case)
        self.assert_refused("did not restore the weights", **case)

    def test_default_adapter_is_loaded_beside_a_second_one(self):
        self.assert_resumes_twice("second-adapter")

        self.directory = self.create_temp_dir()
        case = {"model": "lora", "features": ["second-adapter", "searches"]}
        self.assert_undisturbed(self.launch("--max-restarts 2", has_option=False, faults=TWO_KILLS, **case), **case)
