"""The warning about libraries that cannot load their own checkpoints with torch 2.6 or later."""

import os
import sys
from types import SimpleNamespace
from unittest import TestCase, mock

from flodl_tw.agent.rank_site.flodl_resume.optimizers import FULL_LOAD_VARIABLE, describe_old_loader


def describe(*, uses_deepspeed=False, variable="", **versions):
    versions = {"torch": "2.6.0+cu124", "transformers": "4.47.0", "deepspeed": "0.15.4"} | versions
    modules = {name: SimpleNamespace(__version__=version) for name, version in versions.items()}
    with mock.patch.dict(sys.modules, modules), mock.patch.dict(os.environ, {FULL_LOAD_VARIABLE: variable}):
        return describe_old_loader(SimpleNamespace(is_deepspeed_enabled=uses_deepspeed))


class OldLoaderTests(TestCase):
    def test_old_transformers_gets_the_remedy(self):
        self.assertRegex(describe(transformers="4.46.3"), f"transformers before 4.47 .* export {FULL_LOAD_VARIABLE}=1")
        self.assertIsNone(describe(transformers="5.0.0"))

    def test_old_deepspeed_counts_only_if_it_is_used(self):
        self.assertIn("DeepSpeed before 0.16", describe(uses_deepspeed=True))
        self.assertIsNone(describe(uses_deepspeed=True, deepspeed="0.16.0"))
        self.assertIsNone(describe())

    def test_torch_that_loads_any_class_needs_no_warning(self):
        self.assertIsNone(describe(transformers="4.44.2", torch="2.5.1"))
        self.assertIsNone(describe(transformers="4.44.2", variable="1"))
        self.assertIsNotNone(describe(transformers="4.44.2", variable="0"))
