"""The threads that a rank's faulthandler dumps."""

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
