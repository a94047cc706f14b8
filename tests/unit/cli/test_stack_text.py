"""The frames that ``stacks`` and ``report`` print."""

import unittest

from flodl_tw.cli.inspection import _format_group
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.status.report import RoundReport, SharedStack
from flodl_tw.core.status.report_evidence import list_evidence

FILES = ("train.py", "<frozen importlib._bootstrap>", "importlib.py", *["<frozen importlib._bootstrap_external>"] * 2)
FRAMES = tuple(f"{file}:{line} in f" for line, file in enumerate(FILES, 1))
SHOWN = FRAMES[::2]


class ImportlibTests(unittest.TestCase):
    def test_stacks_keeps_only_an_innermost_frame(self):
        frames = [{"file": file, "line": line, "function": "f", "code": ""} for line, file in enumerate(FILES, 1)]
        text = _format_group(Fields({"hosts": ["a"], "ranks": [0], "frames": frames[::-1]}))
        self.assertEqual(tuple(text.split("\n  ")[1:]), SHOWN)

    def test_report_does_the_same(self):
        for fields in ({"stack": FRAMES}, {"stacks": [SharedStack((0,), 1, FRAMES)]}):
            self.assertEqual([lines for _, lines in list_evidence(RoundReport(0, 0, **fields))], [SHOWN])
