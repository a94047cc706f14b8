"""Optimizers that Trainer would skip, refuse to load, or load in an unusable form."""

from tests.real.frameworks.cases import ENVIRON, PRELOADED
from tests.real.resume.cases import ResumeTestCase, list_steps
from tools.tuning_env import TRL_EXTENDED


class OptimizerTests(ResumeTestCase):
    environment = TRL_EXTENDED.directory
    environ = ENVIRON | {"TORCHDYNAMO_DISABLE": "1"}
    preloaded = (*PRELOADED, "deepspeed", "bitsandbytes")

    def test_checkpoint_of_deepspeed_needs_deepspeed_unless_it_is_named(self):
        case = {"features": ["gpus"], "arguments": {"use_cpu": False, "optim": "adamw_torch"}}
        self.variables = {"ACCELERATE_USE_DEEPSPEED": "true", "ACCELERATE_DEEPSPEED_ZERO_STAGE": "0"}
        self.crash(**case)

        self.variables = {"ACCELERATE_BYPASS_DEVICE_MAP": "true"}
        record = self.directory / "out/_flodl_tw_resume.json"
        written_at = record.stat().st_mtime_ns
        cause = self.assert_refused("DeepSpeed wrote this checkpoint", "--max-restarts 1", **case)
        self.assertNotIn("restart limit", cause)
        self.assertEqual(record.stat().st_mtime_ns, written_at)

        result = self.launch(checkpoint=True, **case)
        self.assertEqual((result.status, result.steps), (0, list_steps(11, 22)), result.console)
        self.assertIn("DeepSpeed wrote this checkpoint", *result.warnings)

    def test_paged_optimizer_resumes(self):
        case = {"model": "wide", "features": ["managed-memory"], "arguments": {"optim": "paged_adamw_32bit"}}
        self.crash(**case)
        self.assertTrue((self.directory / "paged").exists())
        result = self.launch(**case)
        self.assertEqual(result.steps, list_steps(11, 22), result.console)
        self.assert_undisturbed(result, **case)


class UnsafeLoadTests(ResumeTestCase):
    def test_first_launch_warns(self):
        self.assertIn("upgrade torch to 2.6", *self.crash(features=["unsafe-load"]).warnings)
