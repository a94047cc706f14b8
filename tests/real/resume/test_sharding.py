"""Trainer resumes under DeepSpeed and FSDP, whose ranks each write a part of a checkpoint."""

from tests.loopback.agents import BASE
from tests.real.frameworks.cases import ENVIRON, PRELOADED, full_only
from tests.real.resume.cases import ResumeTestCase, list_steps
from tools.framework_env import EXTENDED_DIRECTORY


def configure_zero(stage):
    zero = {"stage": stage, "reduce_bucket_size": 1000, "allgather_bucket_size": 1000}
    zero["stage3_gather_16bit_weights_on_model_save"] = True
    config = {"train_micro_batch_size_per_gpu": "auto", "zero_optimization": zero}
    return {"optim": "adamw_torch", "deepspeed": config}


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

    def test_zero_2(self):
        self.assert_survives_a_kill_and_a_stop(configure_zero(2), "global_step13/*rank_1_*")

    def test_zero_3(self):
        self.assert_survives_a_kill_and_a_stop(configure_zero(3), "global_step13/*rank_1_*model_states.pt")

    def test_fsdp_with_one_file(self):
        self.assert_survives_a_kill_and_a_stop(configure_fsdp("FULL_STATE_DICT"), "pytorch_model_fsdp.bin")

    def test_fsdp_with_a_file_for_each_rank(self):
        self.assert_survives_a_kill_and_a_stop(configure_fsdp("SHARDED_STATE_DICT"), "optimizer_0/__1_0.distcp")
