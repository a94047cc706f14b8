"""Tests for the search for py-spy."""

import shutil
import threading

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.agent.workers import py_spy
from flodl_tw.util.threads import BoundedCaller


class SearchTests(SynchronousTestCase):
    def test_hung_directory_in_path_gives_no_stack(self):
        recovered = threading.Event()
        self.addCleanup(recovered.set)

        def which(name, path):
            self.assertIsNot(threading.current_thread(), threading.main_thread())
            recovered.wait()

        self.patch(shutil, "which", which)
        self.patch(py_spy, "_search", BoundedCaller("test", 0.01))
        self.assertEqual(self.successResultOf(py_spy.read_stack(None, None, {}, 1)), ())
