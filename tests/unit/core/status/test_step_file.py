"""The step file's format, and what its changes show."""

import random
import unittest

from flodl_tw.core.errors import WireError
from flodl_tw.core.json_fields import ShapeError
from flodl_tw.core.status.step_file import StepTracker, StepValues, parse_step_file
from flodl_tw.core.wire.extensions import decode_extension, encode_extension
from flodl_tw.core.wire.framing import HEADER_BYTES, ZERO_KEY
from flodl_tw.core.wire.steps import StepReport


def follow(*writes):
    """Return the report at 1,000 s, after pairs of a time and the file's values."""
    (at, values), *rest = writes
    tracker = StepTracker(StepValues(*values), at, at)
    for at, values in rest:
        tracker.record(StepValues(*values), at, at)
    return tracker.build_report(0, 1000, is_final=False)


class FormatTests(unittest.TestCase):
    def test_other_keys_nulls_and_encodings_are_accepted(self):
        text = '{"step": 9007199254740992, "start_step": 0, "saved_step": null, "loss": NaN}\r\n'
        for encoding in ("utf-8", "utf-8-sig", "utf-16"):
            self.assertEqual(parse_step_file(text.encode(encoding)), (2**53, 0, None, None))

    def test_invalid_content_is_explained_but_not_quoted(self):
        for data, reason in (
            (b'{"step": 777', "not valid JSON"),
            (b"\xff777", "not valid JSON"),
            (b"[" * 4000, "not valid JSON"),
            (b"777", "not a JSON object"),
            (b'{"step": 777}' + b" " * 4096, "larger than"),
            (b'{"777": 1}', "step is missing"),
            (b'{"step": 1, "saved_step": "777"}', "saved_step must be an integer"),
            *((b'{"step": %s}' % value, "integer") for value in (b"777.0", b"-777", b"true", b"9007199254740993")),
        ):
            with self.assertRaisesRegex(ShapeError, reason) as caught:
                parse_step_file(data)
            self.assertNotIn("777", str(caught.exception))

    def test_controller_checks_the_ranges_again(self):
        for field in (b'"total_steps": 9007199254740993', b'"secs_per_step": -1', b'"saved_age_secs": 1e300'):
            with self.assertRaises(WireError):
                decode_extension(StepReport.KIND, b'{"round": 0, "first_step": 0, "step": 1, %s}' % field)


class TrackerTests(unittest.TestCase):
    def test_speed_excludes_the_startup(self):
        for start in (20, None):
            report = follow((0, (20, start)), (600, (21, start)), (620, (31, start)))
            self.assertEqual((report.first_step, report.secs_per_step), (20, 2))

    def test_only_a_new_save_has_an_age(self):
        for writes, age in (
            ([(0, (25, 20, None, 20))], None),
            ([(0, (25, None, None, 20))], None),
            ([(0, (20, 20)), (5, (25, 20, None, 20))], None),
            ([(400, (45, 20, None, 40))], 600),
            ([(0, (25, 20, None, 20)), (400, (40, 20, None, 40)), (500, (45, 20, None, 40))], 600),
        ):
            self.assertEqual(follow(*writes).saved_age_secs, age, writes)

    def test_another_training_is_recognized(self):
        tracker = StepTracker(StepValues(30, 0, 100), 0, 0)
        later = [(30, 0, 100), (31,), (29, 0, 100), (31, 0, 200), (31, 30, 100)]
        self.assertEqual([tracker.is_same_training(StepValues(*each)) for each in later], [True] * 2 + [False] * 3)

    def test_no_values_or_clocks_give_a_frame_that_would_end_the_link(self):
        choose = random.Random(0).choice
        numbers = (0, 1, 2, 50, 2**53)
        for _ in range(1000):
            steps = sorted(choose(numbers) for _ in range(4))
            fixed = [choose((None, *numbers)) for _ in range(2)]
            report = follow(*((choose((-1e12, 0, 1e-9, 5, 1e12)), (step, *fixed, choose(numbers))) for step in steps))
            self.assertEqual(
                decode_extension(report.KIND, encode_extension(ZERO_KEY, 4, report)[HEADER_BYTES:]), report
            )
