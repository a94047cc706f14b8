"""Reading the stacks that many hosts repeat."""

from __future__ import annotations

import unittest

from flodl_tw.controller.stack_collector import StackReader
from flodl_tw.core.frames import Origin, StackFrame
from flodl_tw.core.json_fields import Fields, ShapeError
from flodl_tw.core.wire.stacks import RankStack

STACK = RankStack(0, "probe", (StackFrame("step", "train.py", 8, "loss.backward()"),))


class StackReaderTests(unittest.TestCase):
    def setUp(self) -> None:
        self.reader = StackReader()
        self.first = self.read(STACK)

    def read(self, stack: RankStack) -> RankStack:
        return self.reader.read(Fields(stack.to_json()))

    def test_equal_stacks_share_their_frames(self) -> None:
        self.assertIs(self.read(STACK._replace(rank=8)).frames, self.first.frames)

    def test_every_difference_is_kept(self) -> None:
        moved = (STACK.frames[0]._replace(line=9),)
        for change in ({"rank": 8}, {"source": "py-spy"}, {"frames": moved}, {"handled": Origin("OSError")}):
            stack = STACK._replace(**change)
            self.assertEqual(self.read(stack), stack)

    def test_rank_of_a_repeated_stack_is_checked(self) -> None:
        with self.assertRaisesRegex(ShapeError, "rank -1"):
            self.read(STACK._replace(rank=-1))
