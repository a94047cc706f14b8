"""Trainer resumes under DeepSpeed and FSDP, whose ranks each write a part of a checkpoint."""

from tests.loopback.agents import BASE
from tests.real.frameworks.cases import ENVIRON, PRELOADED
from tests.real.resume.cases import ResumeTestCase, list_steps
from tests.support.full import full_only
from tools.framework_env import EXTENDED_DIRECTORY
from tools.tuning_env import TRL


def configure_zero(stage):
    zero = {"stage": stage, "reduce_bucket_size": 1000, "allgather_bucket_size": 1000}
    zero["stage3_gather_16bit_weights_on_model_save"] = True
    config = {"train_micro_batch_size_per_gpu": "auto", "zero_optimization": zero}
    return {"optim": "adamw_torch", "deepspeed": config}


def create_fsdp1_case(kind, optimizer="adamw_torch"):
    config = {"version": 1, "state_dict_type": kind, "sync_module_states": False}
    arguments = {"use_cpu": False, "fsdp": True, "fsdp_config": config, "optim": optimizer}
    return {"features": ["gpus"], "arguments": arguments}


def configure_fsdp(kind):
    return {"fsdp": True, "fsdp_config": {"version": 2, "state_dict_type": kind}}


@full_only
class ShardingTests(ResumeTestCase):
    environment = EXTENDED_DIRECTORY
    environ = ENVIRON | {"PATH": f"{EXTENDED_DIRECTORY / 'bin'}:{BASE['PATH']}"}
    preloaded = (*PRELOADED, "deepspeed")

    def assert_survives_a_kill_and_a_stop(self, arguments, own_file):
        faults = [["rng_state_1.pth", 10, 1, "kill-late"], ["step", 13, 0, "SIGTERM"]]
        case = {"features": ["gpus"], "arguments": arguments | {"use_cpu": False}, "faults": faults}
        stopped = self.launch("--max-restarts 1", **case)
        self.assertEqual(stopped.steps, list_steps(1, 10) + list_steps(6, 13), stopped.console)
        self.assertEqual(stopped.models, [])
        self.assertTrue(list(self.directory.glob(f"out/checkpoint-13/{own_file}")))
        resumed = self.launch(**case)
        self.assertEqual(resumed.steps, list_steps(14, 22), resumed.console)
        self.assert_undisturbed(resumed, **case)

    def assert_script_resumes_by_itself(self, arguments):
        """Check renamed weights, a later epoch and a finished training, without the option."""
        case = {"model": "experts", "features": ["gpus", "searches"], "arguments": arguments | {"use_cpu": False}}
        faults = [["step", 13, 0, "SIGKILL"], ["trained", 0, 0, "SIGKILL"]]
        result = self.launch("--max-restarts 2", has_option=False, faults=faults, **case)
        self.assertEqual(result.steps, list_steps(1, 13) + list_steps(11, 22), result.console)
        self.assert_undisturbed(result, **case)

    def test_zero_2_without_the_option(self):
        self.assert_script_resumes_by_itself(configure_zero(2))

    def test_fsdp_without_the_option(self):
        self.assert_script_resumes_by_itself(configure_fsdp("SHARDED_STATE_DICT"))

    def test_zero_2(self):
        self.assert_survives_a_kill_and_a_stop(configure_zero(2) | {"save_total_limit": 1}, "global_step13/*rank_1_*")

    def test_zero_3(self):
        self.assert_survives_a_kill_and_a_stop(configure_zero(3), "global_step13/*rank_1_*model_states.pt")

    def test_fsdp_with_one_file(self):
        self.assert_survives_a_kill_and_a_stop(configure_fsdp("FULL_STATE_DICT"), "pytorch_model_fsdp.bin")

    def test_fsdp_with_a_file_for_each_rank(self):
        self.assert_survives_a_kill_and_a_stop(
            configure_fsdp("SHARDED_STATE_DICT") | {"save_total_limit": 1}, "optimizer_0/__1_0.distcp"
        )


class Fsdp1Tests(ResumeTestCase):
    """The weights of Adam are no oracle here, because FSDP1 on CPUs saves both of its moments from one buffer."""

    def test_empty_optimizer_is_refused(self):
        case = create_fsdp1_case("SHARDED_STATE_DICT")
        self.assertIn("FULL_STATE_DICT", *self.crash(**case).warnings)
        for checkpoint in (None, True):
            self.assert_refused("does not load the optimizer", checkpoint=checkpoint, **case)

    def test_optimizer_without_a_state_resumes(self):
        case = create_fsdp1_case("SHARDED_STATE_DICT", "sgd")
        self.crash(**case)
        self.assert_undisturbed(self.launch(**case), **case)

    def test_full_state_resumes_without_a_warning(self):
        case = create_fsdp1_case("FULL_STATE_DICT")
        self.assertEqual(self.crash(**case).warnings, [])
        self.assertEqual(self.launch(**case).steps, list_steps(11, 22))


class ShardedByTransformersTests(ResumeTestCase):
    environment = TRL.directory
    preloaded = (*PRELOADED, "peft")
    case = {
        "features": ["gpus"],
        "arguments": {"use_cpu": False, "save_strategy": "no", "optim": "adamw_torch"},
        "faults": [["step", 3, 0, "SIGTERM"]],
    }

    def test_tensor_parallelism_is_refused(self):
        stopped = self.launch(model="tensor-parallel", **self.case)
        self.assertEqual(stopped.steps, [1, 2, 3], stopped.console)
        self.assertIn("may be unable to resume", *stopped.warnings)
        for checkpoint in (None, "out/checkpoint-3"):
            self.assert_refused("only rank 0's optimizer", model="tensor-parallel", checkpoint=checkpoint, **self.case)

    def test_replicated_adapter_resumes(self):
        stopped, _ = self.assert_stop_loses_nothing(3, model="sharded-base", **self.case)
        self.assertEqual(stopped.warnings, [])
