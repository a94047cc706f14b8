"""The probe's reads in a program that has audit hooks. A hook cannot be removed, so each test has its own process."""

import os
import subprocess
import sys
from unittest import TestCase, skipIf

from flodl_tw.agent.rank_site import flodl_snapshot
from flodl_tw.agent.rank_site.sitecustomize import DIRECTORY

PRELUDE = """
import gc, sys, threading
sys.path.append(sys.argv[1])
import flodl_snapshot
expected = gc.isenabled(), gc.get_threshold()
seen = set()
def observe(event, arguments):
    seen.add((gc.isenabled(), gc.get_threshold()))
def read():
    try:
        raise OSError("disk full")
    except OSError:
        handled = flodl_snapshot.read_exception(threading.get_ident(), 4)
    return flodl_snapshot.take_snapshot().is_complete, handled and handled[0]
"""
EPILOGUE = """
observe(None, None)
assert seen == {expected}, seen
"""
must_pause_first = skipIf(sys.version_info >= (3, 12), "this Python needs no pause during an audited call")


@skipIf(flodl_snapshot.IS_FREE_THREADED, "needs a Python with a GIL")
class AuditHookTests(TestCase):
    def run_program(self, *lines):
        command = [sys.executable, "-I", "-c", "\n".join((PRELUDE, *lines, EPILOGUE)), os.fspath(DIRECTORY)]
        result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
        self.assertEqual((result.returncode, result.stderr), (0, ""))

    @must_pause_first
    def test_no_hook_is_added_to_a_program_without_one(self):
        self.run_program("assert read() == (True, 'OSError')", "sys.audit(None)")

    def test_hooks_never_see_a_paused_collector(self):
        self.run_program(
            "for _ in range(3):", "    sys.addaudithook(observe)", "    assert read() == (True, 'OSError')"
        )

    def test_hook_that_is_added_during_a_read_does_not_see_it_either(self):
        self.run_program(
            "added = []",
            "def add(event, arguments):",
            "    if event.startswith('sys._current_') and event not in added:",
            "        added.append(event)",
            "        sys.addaudithook(observe)",
            "sys.addaudithook(add)",
            "read()",
            "assert read() == (True, 'OSError')",
        )

    def test_another_threads_call_during_a_read_does_not_pause_the_collector(self):
        self.run_program(
            "def inspect(event, arguments):",
            "    if event in flodl_snapshot.AUDITED_CALLS and threading.current_thread() is threading.main_thread():",
            "        thread = threading.Thread(target=sys._current_frames)",
            "        thread.start()",
            "        thread.join()",
            "        observe(None, None)",
            "sys.addaudithook(inspect)",
            "assert read() == (True, 'OSError')",
        )

    @must_pause_first
    def test_read_is_refused_if_the_program_forbids_further_hooks(self):
        self.run_program(
            "attempts = []",
            "def forbid(event, arguments):",
            "    observe(event, arguments)",
            "    if event == 'sys.addaudithook':",
            "        attempts.append(event)",
            "        raise RuntimeError",
            "sys.addaudithook(forbid)",
            "assert (read()[1], read()[1], len(attempts)) == (None, None, 1)",
        )

    @must_pause_first
    def test_collector_is_paused_in_the_audited_call(self):
        self.run_program(
            "sys.addaudithook(observe)",
            "during = []",
            "def call():",
            "    found = sys._current_exceptions()",
            "    during.append(gc.get_threshold()[0])",
            "    return found",
            "flodl_snapshot._current_exceptions = call",
            "flodl_snapshot.read_exception(0, 4)",
            "assert during == [flodl_snapshot.MAX_THRESHOLD], during",
        )
