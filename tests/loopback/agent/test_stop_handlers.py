"""A signal that stops a Trainer may kill its DataLoader's workers at the same moment."""

import subprocess
import sys
from unittest import TestCase

from tests.support.repository import ROOT

PROGRAM = """
import signal

from flodl_tw.agent.rank_site.flodl_resume.handlers import WORKER_WATCHER, StopHandlers

def watch_workers(number, frame):
    raise RuntimeError("a worker has died")

watch_workers.__module__ = WORKER_WATCHER
signal.signal(signal.SIGCHLD, watch_workers)
signal.signal(signal.SIGTERM, signal.SIG_DFL)
handlers = StopHandlers("")
handlers.install()

# Both arrive before Python has run a handler.
numbers = (signal.SIGTERM, signal.SIGCHLD)
signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
for number in numbers:
    signal.raise_signal(number)
signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
print(signal.Signals(handlers.received).name)
"""


class StopHandlersTests(TestCase):
    def test_death_of_a_worker_prints_no_error(self):
        result = subprocess.run([sys.executable, "-c", PROGRAM], cwd=ROOT, capture_output=True, text=True, timeout=60)
        self.assertEqual((result.stdout, result.stderr), ("SIGTERM\n", ""))
