"""The README's transcripts. A program without torch stands in for its training script."""

from __future__ import annotations

import shutil
import unittest

from tests.support.guides import GuideTestCase
from tests.support.launch_transcripts import CRASH, DETAILS, START, STOPPING, TranscriptTestCase


class GuideTests(GuideTestCase):
    @unittest.skipUnless(shutil.which("curl"), "needs curl")
    def test_readme(self) -> None:
        self.run_page("README.md", only_daemons=True)


class TranscriptTests(TranscriptTestCase):
    def test_crash(self):
        node = self.start_recorded_node("--host a --nproc-per-node 2", "crash")
        self.assertEqual(self.read(node, 1), [*START, STOPPING, f"job failed after T. {DETAILS}", *CRASH])

    def test_restart(self):
        node = self.start_recorded_node("--host a --nproc-per-node 2 --max-restarts 3", "crash", "none")
        summary = [f"job succeeded after T and 1 restart. {DETAILS}", f"round 0: {CRASH[0]}", *CRASH[1:]]
        self.assertEqual(self.read(node, 0), [*START, *CRASH, "restarting 2 ranks (restart 1 of 3)", *summary])
