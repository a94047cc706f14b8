"""The threads and processes that a rank's faulthandler dumps."""

import subprocess
import sys
import weakref
from types import SimpleNamespace
from unittest import TestCase, mock

from flodl_tw.agent.rank_site import flodl_errors


class DumpLimitTests(TestCase):
    def test_all_threads_are_dumped_again_after_a_burst(self):
        file, handler, counts = flodl_errors._DumpFile(), mock.Mock(), iter((3, 128, 128, 3))
        modules = {"faulthandler": handler, "_thread": SimpleNamespace(_count=lambda: next(counts))}
        with mock.patch.dict(sys.modules, modules), mock.patch.object(flodl_errors, "_dump_file", weakref.ref(file)):
            for _ in range(4):
                flodl_errors.limit_dump()
        self.assertEqual([call.kwargs["all_threads"] for call in handler.enable.call_args_list], [False, True])


class ChildProcessTests(TestCase):
    def list_child_options(self, minor, *, is_enabled=False):
        """Return the options that multiprocessing passes to a new interpreter on Python 3.``minor``."""
        handler = mock.Mock(is_enabled=lambda: is_enabled)
        with (
            mock.patch.dict(sys.modules, faulthandler=handler),
            mock.patch.dict(sys._xoptions, clear=True),
            mock.patch.multiple(flodl_errors, _dump_file=None),
            mock.patch.object(sys, "version_info", (3, minor, 0)),
        ):
            flodl_errors._enable_dump()
            return subprocess._args_from_interpreter_flags()

    def test_children_get_faulthandler_from_python_3_14_on(self):
        self.assertIn("faulthandler", self.list_child_options(14))
        self.assertNotIn("faulthandler", self.list_child_options(13))

    def test_users_own_faulthandler_is_left_alone(self):
        self.assertNotIn("faulthandler", self.list_child_options(14, is_enabled=True))
