"""The exception that ranks are handling, in grouped stacks and in the stored report."""

import json
import unittest

from flodl_tw.core.frames import Origin, StackFrame
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.status.report import Report, RoundReport, SharedStack
from flodl_tw.core.status.stack_groups import StackGroups
from flodl_tw.core.wire.stacks import RankStack

FRAMES = (StackFrame("cleanup", "utils.py", 16),)
HANDLED = Origin("OutOfMemoryError", "losses.py", 7)


class HandledErrorTests(unittest.TestCase):
    def group(self, *messages):
        groups = StackGroups()
        for rank, message in enumerate(messages):
            stack = RankStack(rank, "probe", FRAMES, handled=HANDLED if message else None, handled_message=message)
            groups.add("a", [rank], stack)
        return [(group["ranks"], group["handled"]) for group in groups.to_json()]

    def test_ranks_with_an_exception_are_shown_apart(self):
        self.assertEqual(self.group("", "2 GiB", "2 GiB"), [([0], None), ([1, 2], f"{HANDLED}: 2 GiB")])

    def test_message_that_differs_names_its_rank(self):
        self.assertEqual(self.group("2 GiB", "3 GiB"), [([0, 1], f"{HANDLED}: 2 GiB (the message of rank 0)")])

    def test_report_keeps_the_exception(self):
        report = Report(rounds=[RoundReport(0, 0, stacks=[SharedStack((1,), 1, ("utils.py:16",), str(HANDLED))])])
        self.assertEqual(Report.from_json(Fields(json.loads(json.dumps(report.as_json())))), report)
