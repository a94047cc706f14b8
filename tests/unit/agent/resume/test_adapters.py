"""The arguments that PEFT's load gets, and the advice about a second adapter."""

import functools
import sys
from types import SimpleNamespace
from unittest.mock import patch

from flodl_tw.agent.rank_site.flodl_resume.adapters import correct_load, describe_skipped_adapter
from tests.unit.agent.resume.cases import ChoiceTestCase


class PeftModel:
    def load_adapter(self, path, adapter_name, torch_device=None, autocast_adapter_dtype=True):
        return torch_device, autocast_adapter_dtype


class OldModel(PeftModel):
    def load_adapter(self, path, adapter_name, **kwargs):
        return kwargs


class PatchedModel(PeftModel):
    @functools.wraps(PeftModel.load_adapter)
    def load_adapter(self, *args, **kwargs):
        return super().load_adapter(*args, torch_device="cuda:1", **kwargs)


class WrappedModel(PeftModel):
    def load_adapter(self, path, *args, **kwargs):
        return super().load_adapter(path, *args, **kwargs)


class AdapterTests(ChoiceTestCase):
    def load(self, model, *args, **kwargs):
        trainer = SimpleNamespace(model=model, is_deepspeed_enabled=False, is_fsdp_enabled=False)
        trainer._load_from_checkpoint = lambda path: model.load_adapter(path, *args, **kwargs)
        peft = SimpleNamespace(PeftModel=PeftModel)
        with patch.dict(sys.modules, peft=peft), correct_load(trainer):
            result = trainer._load_from_checkpoint("checkpoint-5")
        self.assertEqual(vars(model), {})
        return result

    def test_only_the_device_is_changed(self):
        self.assertEqual(self.load(PeftModel(), "default"), ("cpu", True))

    def test_arguments_of_the_program_take_precedence(self):
        self.assertEqual(self.load(PeftModel(), "default", "cuda:1", autocast_adapter_dtype=False), ("cuda:1", False))
        self.assertEqual(self.load(PatchedModel(), "default"), ("cuda:1", True))

    def test_wrapper_passes_the_arguments_on(self):
        self.assertEqual(self.load(WrappedModel(), adapter_name="default"), ("cpu", True))

    def test_old_peft_gets_no_new_argument(self):
        self.assertEqual(self.load(OldModel(), "default"), {})

    def test_upgrade_is_advised_only_for_two_adapters_and_an_old_trainer(self):
        def advise(version):
            with patch.dict(sys.modules, transformers=SimpleNamespace(__version__=version)):
                return describe_skipped_adapter(str(self.directory))

        (self.directory / "adapter_config.json").touch()
        (self.directory / "ref").mkdir()
        self.assertIsNone(advise("5.5.0"))
        (self.directory / "ref/adapter_config.json").touch()
        self.assertIn("upgrade transformers", advise("5.5.0"))
        self.assertIsNone(advise("5.27.1"))
