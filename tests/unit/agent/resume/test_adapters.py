"""The arguments and the side effects of PEFT's load, and the adapter that Trainer skips."""

import functools
import sys
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import MagicMock, Mock, patch

from flodl_tw.agent.rank_site.flodl_resume.restorations.adapters import correct_load
from flodl_tw.agent.rank_site.flodl_resume.wrapping import Patches
from tests.unit.agent.resume.cases import ChoiceTestCase


class PeftModel:
    def named_parameters(self):
        return []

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


class WideningModel(PeftModel):
    """Copies the saved value, and then replaces a narrow parameter, as PEFT 0.22 does."""

    def __init__(self, dtype):
        self.weight = Mock(dtype=dtype)
        self.loads = 0

    def named_parameters(self):
        return [("weight", self.weight)]

    def load_adapter(self, path, error=None):
        self.loads += 1
        self.weight.value = self.weight.dtype(1.5)
        if self.weight.dtype is int:
            self.weight = Mock(dtype=float, value=self.weight.value)
        if error:
            raise error


class AdapterTests(ChoiceTestCase):
    def load(self, model, *args, optimizer=None, optimizer_arguments=None, **kwargs):
        trainer = SimpleNamespace(model=model, optimizer=optimizer, is_deepspeed_enabled=False, is_fsdp_enabled=False)
        trainer.args = SimpleNamespace(process_index=1)
        trainer.optimizer_cls_and_kwargs = optimizer_arguments and (object, optimizer_arguments)
        trainer._load_from_checkpoint = lambda path: model.load_adapter(path, *args, **kwargs)
        peft = SimpleNamespace(PeftModel=PeftModel)
        with patch.dict(sys.modules, peft=peft), Patches() as patches:
            correct_load(trainer, "checkpoint-5", patches)
            result = trainer._load_from_checkpoint("checkpoint-5")
        self.assertNotIn("load_adapter", vars(model))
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

    def test_load_is_repeated_only_after_a_change_of_dtype(self):
        for dtype, loads in ((int, 2), (float, 1)):
            model = WideningModel(dtype)
            self.load(model)
            self.assertEqual((model.weight.value, model.loads), (1.5, loads))

    def test_optimizer_follows_a_replaced_parameter_even_if_the_load_fails(self):
        for error in (None, OSError()):
            model = WideningModel(int)
            other = Mock()
            parameters = [model.weight, other]
            optimizer = SimpleNamespace(param_groups=[{"params": parameters}], state={model.weight: 1, other: 2})
            with suppress(OSError):
                self.load(model, error, optimizer=optimizer)
            self.assertEqual(parameters, [model.weight, other])
            self.assertEqual(optimizer.state, {model.weight: 1, other: 2})

    def test_arguments_of_an_optimizer_class_follow_in_every_form(self):
        for arrange in (
            lambda weight: [{"params": weight, "lr": 0.1}],
            lambda weight: [("name", weight)],
            lambda weight: ({"params": (weight,)},),
            lambda weight: [[weight], set()],
            lambda weight: {"name": weight}.values(),
            lambda weight: iter([weight]),
        ):
            for key in ("params", "optimizer_dict"):
                model = WideningModel(int)
                arguments = {key: arrange(model.weight)}
                self.load(model, optimizer_arguments=arguments)
                self.assertEqual(list(arguments[key]), list(arrange(model.weight)))

    def test_optimizer_is_untouched_if_no_parameter_was_replaced(self):
        optimizer = MagicMock()
        self.load(WideningModel(float), optimizer=optimizer)
        self.assertEqual(optimizer.mock_calls, [])

    def test_default_adapter_is_loaded_only_if_trainer_has_skipped_it(self):
        path = self.save(5).resolve()

        def list_added_loads(*loaded):
            model = PeftModel()
            model.peft_config = model.active_adapters = ["default"]
            model.load_adapter = Mock()
            trainer = SimpleNamespace(model=model, optimizer=None, is_deepspeed_enabled=False, is_fsdp_enabled=False)
            trainer.args = SimpleNamespace(process_index=1)
            trainer._load_from_checkpoint = lambda: [model.load_adapter(str(each), each.name) for each in loaded]
            with patch.dict(sys.modules, peft=SimpleNamespace(PeftModel=PeftModel)), Patches() as patches:
                correct_load(trainer, str(path), patches)
                trainer._load_from_checkpoint()
            return [call.args for call in model.load_adapter.call_args_list[len(loaded) :]]

        self.assertEqual(list_added_loads(path / "ref"), [])
        # axolotl writes this file to output_dir too.
        for directory in (path, self.directory):
            (directory / "adapter_config.json").touch()
        self.assertEqual(list_added_loads(path / "ref"), [(str(path), "default")])
        for loaded in ([], [path], [path, path / "ref"]):
            self.assertEqual(list_added_loads(*loaded), [], loaded)
