"""Runs the commands of the guides that need no torch, and compares their output with what the guides show."""

from __future__ import annotations

import shutil
import unittest

from tests.support.guides import GuideTestCase


class GuideTests(GuideTestCase):
    def test_launch(self) -> None:
        self.run_page("docs/launch.md")

    @unittest.skipUnless(shutil.which("curl"), "needs curl")
    def test_controller(self) -> None:
        self.run_page("docs/controller.md")

    def test_embedding(self) -> None:
        self.run_page("docs/embedding.md")
