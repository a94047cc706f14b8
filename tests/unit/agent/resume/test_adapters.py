"""The arguments that PEFT's load gets, and the advice about a second adapter."""

import functools
import sys
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock, patch

from flodl_tw.agent.rank_site.flodl_resume.adapters import correct_load, describe_skipped_adapter
from tests.unit.agent.resume.cases import ChoiceTestCase


class PeftModel:
    peft_config = {"default": None}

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
    def setUp(self):
        super().setUp()
        self.weights = self.directory / "adapter_model.safetensors"
        self.weights.touch()
        self.dtypes = {"q.lora_A.weight": "BF16", "classifier.weight": "F32"}
        self.enterContext(patch.dict(sys.modules, safetensors=SimpleNamespace(safe_open=self.open_weights)))

    def open_weights(self, path, framework):
        slices = {name: Mock(get_dtype=Mock(return_value=dtype)) for name, dtype in self.dtypes.items()}
        return nullcontext(SimpleNamespace(keys=slices.keys, get_slice=slices.get))

    def load(self, model, *args, keeps_dtype=True, prepare=lambda: None, **kwargs):
        def load_from_checkpoint(path):
            prepare()
            return model.load_adapter(path, *args, **kwargs)

        trainer = SimpleNamespace(model=model, is_deepspeed_enabled=False, is_fsdp_enabled=False)
        trainer._load_from_checkpoint = load_from_checkpoint
        peft = SimpleNamespace(PeftModel=PeftModel)
        with patch.dict(sys.modules, peft=peft), correct_load(trainer, keeps_dtype=keeps_dtype):
            result = trainer._load_from_checkpoint(str(self.directory))
        self.assertEqual(vars(model), {})
        return result

    def test_only_an_existing_adapter_keeps_its_dtype(self):
        self.assertEqual(self.load(PeftModel(), "default"), ("cpu", False))
        self.assertEqual(self.load(PeftModel(), "new"), ("cpu", True))
        self.assertEqual(self.load(PeftModel(), "default", keeps_dtype=False), ("cpu", True))

    def test_adapter_that_the_program_has_deleted_is_left_to_peft(self):
        with patch.dict(PeftModel.peft_config):
            self.assertEqual(self.load(PeftModel(), "default", prepare=PeftModel.peft_config.clear), ("cpu", True))

    def test_adapter_that_was_saved_in_float32_is_left_to_peft(self):
        for name in ("q.lora_A.weight", "q.ia3_l"):
            self.dtypes = {name: "F32", "classifier.weight": "BF16"}
            self.assertEqual(self.load(PeftModel(), "default"), ("cpu", True), name)

    def test_adapter_in_another_format_is_left_to_peft(self):
        self.weights.unlink()
        self.assertEqual(self.load(PeftModel(), "default"), ("cpu", True))

    def test_arguments_of_the_program_take_precedence(self):
        self.assertEqual(self.load(PeftModel(), "default", "cuda:1", autocast_adapter_dtype=True), ("cuda:1", True))
        self.assertEqual(self.load(PatchedModel(), "default"), ("cuda:1", False))

    def test_wrapper_passes_the_arguments_on(self):
        self.assertEqual(self.load(WrappedModel(), adapter_name="default"), ("cpu", False))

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
