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

    def assert_resumes_twice(self, *features, model="lora"):
        case = {"model": model, "features": ["adapter-devices", *features]}
        result = self.launch("--max-restarts 2", faults=TWO_KILLS, **case)
        self.assertEqual(result.steps, list_steps(1, 7) + list_steps(6, 13) + list_steps(11, 22), result.console)
        self.assertEqual(result.warnings, [])
        self.assertEqual(set((self.directory / "devices").read_text().split()), {"cpu"})
        self.assert_undisturbed(result, **case)

    def assert_warns_and_fails_to_resume(self, feature, remedy):
        case = {"model": "lora", "features": [feature], "arguments": {"remove_unused_columns": False}}
        self.assertIn(remedy, *self.crash(**case).warnings)
        result = self.launch(**case)
        self.assertEqual((result.status, result.steps), (1, []), result.console)


class AdapterTests(AdapterTestCase):
    def test_adapter_resumes_twice_through_host_memory(self):
        self.assert_resumes_twice()

    def test_bfloat16_adapter_resumes_twice_if_the_program_keeps_its_dtype(self):
        self.assert_resumes_twice("keeps-dtype", model="bfloat16-lora")

    @full_only
    def test_two_adapters_from_model_init_in_a_program_that_searches(self):
        self.assert_resumes_twice("model-init", "second-adapter", "searches")

    def test_bfloat16_adapter_trains_alike_with_and_without_older_ranks(self):
        self.crash(model="bfloat16-lora")
        models = []
        for ranks in ((), (0,), (1,), (0, 1)):
            copy = shutil.copytree(self.directory, self.create_temp_dir() / "copy")
            sites = select_release(RELEASE_0_10, *ranks)
            result = self.launch("--hang-timeout 30", directory=copy, model="bfloat16-lora", sites=sites)
            self.assertEqual((result.status, result.steps), (0, list_steps(11, 22)), result.console)
            models += result.models
        self.assertEqual(len(set(models)), 1)

    def test_remedy_for_an_adapter_that_was_widened(self):
        self.launch("--max-restarts 1", model="bfloat16-lora", faults=TWO_KILLS)
        self.assertIn("bfloat16 adapters", self.assert_refused("did not restore the weights", model="bfloat16-lora"))

        (self.directory / "out/_flodl_tw_resume.json").unlink()
        copy = shutil.copytree(self.directory, self.create_temp_dir() / "copy")
        result = self.launch(directory=copy, model="bfloat16-lora", features=["searches"])
        self.assertEqual((result.status, result.steps), (0, list_steps(11, 22)), result.console)

        (self.directory / "out/_flodl_tw_resume_anyway").touch()
        case = {"model": "bfloat16-lora", "features": ["keeps-dtype"]}
        result = self.launch("--max-restarts 1", faults=[["step", 17, 0, "SIGKILL"]], **case)
        self.assertEqual((result.status, result.steps), (0, list_steps(11, 17) + list_steps(16, 22)), result.console)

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

    def test_bfloat16_adapter_resumes_twice_if_the_program_keeps_its_dtype(self):
        self.assert_resumes_twice("keeps-dtype", model="bfloat16-lora")

    def test_second_adapter_needs_an_upgrade(self):
        case = {"model": "lora", "features": ["second-adapter"]}
        self.crash(**case)
        self.assertNotIn("start over", self.assert_refused("upgrade transformers", **case))

        self.python = str(TRL.directory / "bin/python")
        result = self.launch(**case)
        self.assertEqual((result.status, result.steps), (0, list_steps(11, 22)), result.console)
