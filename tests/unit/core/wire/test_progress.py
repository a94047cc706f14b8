"""The progress codec and rank stacks."""

from unittest import TestCase

from flodl_tw.core.errors import WireError
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire import progress
from flodl_tw.core.wire.framing import MAX_LATER_BYTES
from flodl_tw.core.wire.progress import RankSample, decode_progress, encode_progress
from flodl_tw.core.wire.stacks import RankStack

RANKS = [RankSample("a", "R", {1: 2, 3: 1 << 40}, 99, 250, 1 << 36, 1, 2, 3), RankSample("-", "?", {})]


class ProgressTests(TestCase):
    def test_round_trip(self):
        report = decode_progress(encode_progress(1, 2, 8, 4, RANKS))
        self.assertEqual((report[:4], list(report.unpack())), ((1, 2, 8, 4), RANKS))

    def test_largest_report_fits_in_a_frame(self):
        ranks = [RankSample("a", "R", dict.fromkeys(range(500), 1))] * progress.RANKS_PER_REPORT
        self.assertLessEqual(len(encode_progress(0, 0, 248, 1 << 60, ranks)), MAX_LATER_BYTES)

    def test_malformed_report_is_refused(self):
        good = encode_progress(1, 2, 8, 4, RANKS)
        for payload in (*(good[:size] for size in range(len(good))), good + b"x", good.replace(b"aR", b"a\x1b")):
            self.assertRaises(WireError, decode_progress, payload)

    def test_location_skips_libraries(self):
        frames = StackFrame("recv", "/site-packages/torch/distributed/a.py", 1), StackFrame("step", "train.py", 2)
        stack = RankStack.from_json(RankStack(3, "probe", frames).to_json())
        self.assertEqual((str(stack.location), stack.is_waiting), ("train.py:2 in step", True))
