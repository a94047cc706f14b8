"""Updates to a saved report, and the evidence that a report lists."""

import json
from unittest import TestCase

from flodl_tw.core.json_fields import Fields
from flodl_tw.core.status.report import RoundReport, SharedStack
from flodl_tw.core.status.report_evidence import format_group, list_evidence
from flodl_tw.core.status.report_update import apply_update, build_update

SAVED = {"secs": 1, "hosts": ["a"], "writer": {"time": 1}, "segments": [{"end": 1}], "rounds": [{"n": 0}, {"n": 1}]}


class UpdateTests(TestCase):
    def test_update_rebuilds_any_later_version(self):
        for rounds in ([], [{"n": 0}], [{"n": 0}, {"n": 2}], [{"n": 1}, {"n": 1}], [*SAVED["rounds"], {"n": 2}]):
            current = SAVED | {"secs": 2, "writer": {"time": 2}, "rounds": rounds}
            update = json.loads(json.dumps(build_update(SAVED, current)))
            self.assertEqual(apply_update(Fields(SAVED), Fields(update)).values, current)
            self.assertNotIn("hosts", update["changed"])

    def test_update_for_another_save_is_ignored(self):
        update, later = build_update(SAVED, SAVED | {"secs": 2}), Fields(SAVED | {"writer": {"time": 3}})
        self.assertEqual(apply_update(later, Fields(update)), later)


class EvidenceTests(TestCase):
    def test_crash_after_a_stall_keeps_both_kinds_of_stack(self):
        entry = RoundReport(0, 0, stack_rank=4, stack=("crash",), stacks=[SharedStack((0,), 100, ("wait",))])
        self.assertEqual(
            [title for title, _ in list_evidence(entry)],
            ["stack of rank 4, innermost call last", "stack of rank 0 and 99 more, innermost call last"],
        )

    def test_unlisted_ranks_are_counted_once(self):
        group = SharedStack(tuple(range(0, 128, 2)), 511, ())
        self.assertEqual(format_group(group), "ranks 0, 2, 4, 6, 8, 10, 12, 14 and 503 more")
