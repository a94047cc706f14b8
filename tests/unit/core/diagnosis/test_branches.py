"""The lines under each place of a stall."""

import json
import unittest
from dataclasses import replace

from flodl_tw.core.diagnosis.branches import MAX_LINES, RankContext, add_branches
from flodl_tw.core.diagnosis.failure import FailureKind, RankPlace, RunFailure
from flodl_tw.core.diagnosis.failure_text import format_cause, format_update
from flodl_tw.core.failover.codec import build_reader, to_json
from flodl_tw.core.formatting import format_ranks
from flodl_tw.core.frames import Origin, StackFrame
from flodl_tw.core.rank_set import RankSet
from tests.support.frames import parse_path

HELPER = "utils.py:9 in reduce"
ERROR = Origin("OutOfMemoryError", "losses.py", 7)
PAIR = RankSet.from_ranks([1, 2])


def on_path(*texts, **fields):
    return RankContext(StackFrame.parse(HELPER), parse_path(*texts), **fields)


def called_from(line, **fields):
    return on_path(f"train.py:{line} in fit", HELPER, **fields)


def make_hang(*contexts, places=1, suspect=None):
    found = [RankPlace(tuple(range(first, len(contexts), places)), HELPER, True) for first in range(places)]
    locations = add_branches(found, dict(enumerate(contexts)), suspect, format_ranks)
    return RunFailure(FailureKind.HANG, "hang", locations=locations)


def list_lines(*contexts, **options):
    return [" ".join(line.split()) for line in format_cause(make_hang(*contexts, **options))[1:]]


class BranchTests(unittest.TestCase):
    def test_ranks_at_one_line_are_shown_apart(self):
        hang = make_hang(called_from(1), called_from(2, handled=ERROR, group=PAIR), called_from(1))
        expected = [
            "  rank 1 waits at      utils.py:9 in reduce",
            "    called from        train.py:2 in fit",
            "    while handling     OutOfMemoryError from losses.py:7",
            "    in the group of    ranks 1-2",
            "  ranks 0, 2 wait at   utils.py:9 in reduce",
            "    called from        train.py:1 in fit",
        ]
        self.assertEqual(format_cause(hang)[1:], expected)
        self.assertEqual(build_reader(RunFailure)(json.loads(json.dumps(hang, default=to_json))), hang)

    def test_long_list_of_ranks_does_not_push_the_details_aside(self):
        hang = make_hang(*[called_from(1), called_from(2)] * 20)
        self.assertEqual(format_cause(hang)[2], "    called from   train.py:1 in fit")

    def test_short_forms_have_no_branches(self):
        hang = make_hang(called_from(1), called_from(2))
        self.assertEqual(str(hang), f"hang; ranks 0-1 waiting at {HELPER}")
        self.assertEqual(format_cause(hang, is_brief=True)[1:], [f"  ranks 0-1 wait at   {HELPER}"])

    def test_place_without_evidence_is_one_line(self):
        self.assertEqual(list_lines(called_from(1), called_from(1), RankContext()), [f"ranks 0-2 wait at {HELPER}"])

    def test_suspect_and_exception_are_kept_among_many_paths(self):
        lines = list_lines(*map(called_from, range(50)), called_from(50, handled=ERROR), suspect=30)
        self.assertEqual(lines[0], f"rank 30 waits at {HELPER}")
        self.assertEqual(lines[4], f"while handling {ERROR}")
        self.assertEqual(lines[-2:], [f"ranks 3-29, 31-49 wait at {HELPER}", "on 46 different paths"])

    def test_merged_ranks_show_the_library_line_that_they_share(self):
        lock = "filelock/_api.py:5 in acquire"
        contexts = {rank: on_path(f"train.py:{rank} in fit", HELPER, lock) for rank in range(8)}
        (place,) = add_branches([RankPlace(tuple(contexts), HELPER, False)], contexts, None, format_ranks)
        self.assertEqual([detail.text for detail in place.branches[-1].details], ["3 different paths", lock])
        for branch in place.branches:
            self.assertIn(("inside", lock), [(detail.label, detail.text) for detail in branch.details])

    def test_merged_ranks_list_their_exceptions(self):
        contexts = [
            called_from(1, handled=Origin(f"Error{rank}"), group=PAIR if rank < 6 else None) for rank in range(8)
        ]
        self.assertEqual(list_lines(*contexts)[-1], "while handling Error5; Error6; Error7")
        self.assertEqual(list_lines(*contexts, called_from(1))[-1], "some handling Error5; Error6; Error7")

    def test_few_groups_are_shown_apart_and_many_together(self):
        contexts = [called_from(1, group=RankSet.from_ranks([rank & ~1, rank | 1])) for rank in range(20)]
        self.assertEqual(list_lines(*contexts[:4])[1::2], ["in the group of ranks 0-1", "in the group of ranks 2-3"])
        self.assertEqual(list_lines(*contexts)[1:], ["in the groups of ranks 0-1; ranks 2-3; ranks 4-5 and 7 more"])

    def test_any_number_of_places_fits_on_a_screen(self):
        contexts = [
            on_path(*(f"{file}.py:{n} in f" for file in "abcdef"), HELPER, handled=ERROR, group=PAIR) for n in range(12)
        ]
        for ranks in range(1, 13):
            for places in range(1, ranks + 1):
                self.assertLessEqual(len(list_lines(*contexts[:ranks], places=places)), MAX_LINES + 1)

    def test_update_repeats_a_place_whose_details_have_changed(self):
        shown = make_hang(called_from(1), called_from(2))
        hang = make_hang(called_from(1), called_from(3))
        self.assertEqual(format_update(hang, shown)[1:], format_cause(hang)[3:])
        self.assertEqual(format_update(replace(shown, notes=("a hint",)), shown)[1:], ["  a hint"])
