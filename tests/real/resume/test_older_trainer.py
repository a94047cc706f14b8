"""The tests of ``test_trainer.py`` with transformers 4.57, which LLaMA-Factory's environment has."""

from tests.real.resume import test_trainer
from tests.real.resume.cases import full_only
from tools.tuning_env import LLAMA_FACTORY


@full_only
class OlderRestartTests(test_trainer.RestartTests):
    environment = LLAMA_FACTORY.directory


@full_only
class OlderStopTests(test_trainer.StopTests):
    environment = LLAMA_FACTORY.directory
    # This version has no enable_jit_checkpoint.
    test_run_that_trainer_stopped_in_the_middle_of_a_step = None


@full_only
class OlderRefusalTests(test_trainer.RefusalTests):
    environment = LLAMA_FACTORY.directory
