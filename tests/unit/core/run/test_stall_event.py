"""The text of a stall's event."""

from unittest import TestCase

from flodl_tw.core.run.events import ProgressStalled


class StallEventTests(TestCase):
    def test_headline_ends_with_the_suspects_line(self):
        stall = ProgressStalled(9, False, host="a", rank=1, evidence="is behind", function="f", file="a.py", line=3)
        self.assertEqual(stall.headline, "no progress for 9 s: rank 1 of host 'a' is behind, at a.py:3 in f")
