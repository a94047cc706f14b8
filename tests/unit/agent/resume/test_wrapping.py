"""A wrapped method does not reach a copy, and an unknown Trainer is not wrapped."""

import copy
import pickle
import sys
from types import SimpleNamespace
from unittest import TestCase
from unittest.mock import patch

from flodl_tw.agent.rank_site import flodl_resume
from flodl_tw.agent.rank_site.flodl_resume.internals import REQUIRED_METHODS
from flodl_tw.agent.rank_site.flodl_resume.wrapping import Patches


class Owner:
    def get_self(self):
        return self


class WrappingTests(TestCase):
    def test_copy_has_its_own_original_method(self):
        owner = Owner()
        with Patches() as patches:
            patches.wrap(owner, "get_self", lambda original: None)
            self.assertIsNone(owner.get_self())
            data = pickle.dumps(owner)
            copies = (pickle.loads(data), copy.deepcopy(owner))
        self.assertNotIn(b"flodl_resume", data)
        self.assertEqual([each.get_self() for each in copies], list(copies))
        self.assertEqual(vars(owner), {})

    def test_missing_method_stays_missing(self):
        owner = Owner()
        with Patches() as patches:
            patches.wrap(owner, "missing", print)
            self.assertFalse(hasattr(owner, "missing"))

    def test_without_the_option_only_a_recognized_trainer_is_wrapped(self):
        for names, is_wrapped in ((REQUIRED_METHODS, True), (REQUIRED_METHODS[1:], False)):
            kind = type("Trainer", (), dict.fromkeys(("train", *names), Owner.get_self))
            with patch.dict(sys.modules, {flodl_resume.MODULE: SimpleNamespace(Trainer=kind)}):
                flodl_resume.install(None, "[]")
            self.assertEqual(kind.train is not Owner.get_self, is_wrapped)

    def test_module_without_a_trainer_is_left_alone(self):
        module = SimpleNamespace()
        with patch.dict(sys.modules, {flodl_resume.MODULE: module}):
            flodl_resume.install(None, "[]")
        self.assertEqual(vars(module), {})
