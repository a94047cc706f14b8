"""Checks the loading of renamed weights into models that a program has changed. It runs in one rank."""

import os
import tempfile
import unittest
from unittest import mock

import torch
import transformers
from flodl_resume.restorations import loading

SIZE = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}


def create_experts():
    config = transformers.MixtralConfig(**SIZE, vocab_size=32, num_key_value_heads=2, num_local_experts=12)
    return transformers.MixtralForCausalLM(config)


def configure_llava():
    return transformers.LlavaConfig(vision_config=dict(SIZE), text_config=SIZE | {"vocab_size": 32})


def create_llava():
    return transformers.LlavaForConditionalGeneration(configure_llava())


def replace_head(size=3):
    model = create_llava()
    model.lm_head = torch.nn.Sequential(torch.nn.Linear(16, size), torch.nn.BatchNorm1d(size))
    return model


class Scorer(transformers.LlavaForConditionalGeneration):
    def __init__(self, scores):
        super().__init__(configure_llava())
        self.scorer = torch.nn.Linear(16, scores)


def randomize(model):
    for value in model.state_dict().values():
        value.random_(1000)
    return model.requires_grad_(False)


class UnusualModelTests(unittest.TestCase):
    def load(self, saved, model, **options):
        """Save and load as Trainer does, and then load the rest."""
        with tempfile.TemporaryDirectory() as path:
            saved.save_pretrained(path, state_dict=saved.state_dict(), **options)
            files = loading._list_tensors(path)
            model.load_state_dict(loading._read(files, files), strict=False)
            loading.load_renamed(model, path)

    def assert_restored(self, create, **options):
        saved = randomize(create())
        model = randomize(create())
        self.load(saved, model, **options)
        torch.testing.assert_close(model.state_dict(), saved.state_dict(), rtol=0, atol=0)

    def test_custom_constructor(self):
        self.assert_restored(lambda: Scorer(3))

    def test_replaced_head_with_buffers(self):
        self.assert_restored(replace_head)

    def test_compiled_model(self):
        self.assert_restored(lambda: torch.compile(create_llava(), backend="eager"))
        self.assert_restored(lambda: torch.compile(create_experts(), backend="eager"))

    @unittest.skipIf(transformers.__version__.startswith("4."), "the accelerate beside it cannot save such a model")
    def test_compiled_layer(self):
        def create(model):
            layers = model.get_decoder().layers
            layers[0] = torch.compile(layers[0], backend="eager")
            return model

        self.assert_restored(lambda: create(create_llava()))
        self.assert_restored(lambda: create(create_experts()))

    def test_large_tensors_in_several_files(self):
        for create, parts in ((create_llava, 100), (create_experts, 4), (create_experts, 1)):
            with mock.patch.object(loading, "MODEL_PARTS", parts):
                self.assert_restored(create, max_shard_size=5000)

    def test_pickled_weights(self):
        saved = randomize(create_llava())
        model = randomize(create_llava())
        with tempfile.TemporaryDirectory() as path:
            saved.save_pretrained(path)
            files = loading._list_tensors(path)
            values = loading._read(files, files)
            torch.save(values, f"{path}/pytorch_model.bin")
            os.remove(f"{path}/model.safetensors")
            model.load_state_dict(values, strict=False)
            self.assertGreater(loading.load_renamed(model, path), 0)
        torch.testing.assert_close(model.state_dict(), saved.state_dict(), rtol=0, atol=0)

    def test_unmatched_names_are_left_alone(self):
        saved = randomize(create_llava())
        model = replace_head()
        head = model.lm_head[0].weight.clone()
        self.load(saved, model)
        torch.testing.assert_close(model.model.state_dict(), saved.model.state_dict())
        torch.testing.assert_close(model.lm_head[0].weight, head)

    def test_matching_names_need_no_internals(self):
        config = transformers.LlamaConfig(**SIZE, vocab_size=32, tie_word_embeddings=True)
        with mock.patch.object(loading, "plan_conversions", None):
            self.assert_restored(lambda: transformers.LlamaForCausalLM(config))

    def test_other_shape_is_not_broadcast(self):
        with self.assertRaisesRegex(ValueError, "shape"):
            self.load(replace_head(1), replace_head(3))


unittest.main()
