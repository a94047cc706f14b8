"""Which trainers of other libraries cannot resume."""

from types import SimpleNamespace

from flodl_tw.agent.rank_site.flodl_resume.unsaved import describe_risk, find_unsaved
from tests.unit.agent.resume.cases import ChoiceTestCase


class ReLoRACallback:
    jagged_restart_steps = 10

    def __init__(self, named=None):
        self.resume_from_checkpoint = named


def create_trainer(*callbacks, max_steps=-1, **attributes):
    defaults = {"is_deepspeed_enabled": False, "is_fsdp_enabled": False, "args": SimpleNamespace(max_steps=max_steps)}
    return SimpleNamespace(callback_handler=SimpleNamespace(callbacks=callbacks), **defaults | attributes)


class UnsavedTests(ChoiceTestCase):
    def test_ordinary_trainer_lacks_nothing(self):
        self.assertIsNone(find_unsaved(create_trainer(object(), loss=None, ref_model=object()), None))

    def test_relora_lacks_its_weights_after_the_first_merge_unless_it_loads_them(self):
        path = str(self.directory)
        self.assertEqual(find_unsaved(create_trainer(ReLoRACallback(path)), path).first_step, 11)
        (self.directory / "relora").mkdir()
        self.assertEqual(find_unsaved(create_trainer(ReLoRACallback()), path).first_step, 11)
        self.assertIsNone(find_unsaved(create_trainer(ReLoRACallback(path)), path))

    def test_warning_needs_a_checkpoint_that_is_concerned(self):
        self.assertIn("from step 11 on", describe_risk(create_trainer(ReLoRACallback()), None))
        self.assertIsNone(describe_risk(create_trainer(ReLoRACallback(), max_steps=10), None))

    def test_precomputed_reference_matters_only_if_it_would_be_the_loaded_model(self):
        pending = {"precompute_ref_log_probs": True, "_precomputed_train_ref_log_probs": False}
        self.assertIn("precompute_ref_log_probs", find_unsaved(create_trainer(**pending), None).problem)
        for change in (
            {"ref_model": object()},
            {"is_peft_model": True},
            {"reference_free": True},
            {"is_deepspeed_enabled": True},
            {"precompute_ref_log_probs": False},
            {"_precomputed_train_ref_log_probs": True},
        ):
            self.assertIsNone(find_unsaved(create_trainer(**pending | change), None), change)
