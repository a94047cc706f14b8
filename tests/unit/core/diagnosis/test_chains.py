"""A library's frames share one line of a stall's message."""

from unittest import TestCase

from flodl_tw.core.chains import MAX_CHAIN_CHARS, find_library_frames, format_row
from flodl_tw.core.diagnosis.call_paths import describe_path
from flodl_tw.core.frames import GAP, StackFrame
from tests.support.frames import parse_path

SCRIPT = "train.py:9 in <module>: loop.fit()"
FORK = "coach/loop.py:2 in fit: emit()"
DISPATCHER = "coach/events.py:3 in emit: each(epoch)"
PLUGIN = "coach/saving/__init__.py:4 in epoch_closed: vote()"
WRAPPER = "coach/wire.py:5 in vote: dist.barrier()"
PATH = (SCRIPT, FORK, DISPATCHER, PLUGIN, WRAPPER)
PEER = (SCRIPT, "coach/loop.py:1 in fit: step()")


def describe(path, *others, location=SCRIPT, max_frames=3, is_waiting=True):
    frames, *other_frames = (parse_path(*texts) for texts in (path, *others))
    details = describe_path(frames, StackFrame.parse(location), other_frames, max_frames, is_waiting=is_waiting)
    return [detail.text for detail in details]


class ChainTests(TestCase):
    def test_chain_follows_the_fork(self):
        self.assertEqual(describe(PATH, PEER), [FORK, "events.emit > saving.epoch_closed > wire.vote"])

    def test_working_rank_keeps_its_innermost_line_if_there_is_room(self):
        self.assertEqual(describe(PATH, PEER, is_waiting=False), [FORK, "events.emit > saving.epoch_closed", WRAPPER])
        self.assertEqual(describe(PATH, PEER, is_waiting=False, max_frames=2), describe(PATH, PEER))

    def test_only_a_callback_adds_a_chain_to_a_line_that_differs(self):
        peer = ("train.py:10 in <module>",)
        self.assertEqual(describe(PATH, peer), ["loop.fit > events.emit > saving.epoch_closed > wire.vote"])
        self.assertEqual(describe(PATH[:3], peer), [])

    def test_shared_callback_is_shown_if_the_paths_part_only_in_the_last_helper(self):
        peer = (*PATH[:-1], "coach/wire.py:6 in vote: dist.all_reduce(votes)")
        self.assertEqual(describe(PATH, peer), ["loop.fit > events.emit > saving.epoch_closed", WRAPPER])

    def test_library_does_not_displace_the_users_callers(self):
        own = ("model.py:1 in step", "model.py:2 in forward")
        path = (SCRIPT, *own, *PATH[1:], "utils.py:1 in reduce")
        self.assertEqual(describe(path, ("train.py:10 in <module>",), location=path[-1]), [*own[::-1], SCRIPT])

    def test_long_chain_keeps_the_callback(self):
        layers = [f"coach/layer{number}.py:1 in {'_' * (number % 2)}emit: _emit()" for number in range(40)]
        for dispatcher in (DISPATCHER, "coach/events.py:3 in call_hooks"):
            (chain,) = describe((SCRIPT, FORK, *layers[:20], dispatcher, PLUGIN, WRAPPER, *layers[20:]))
            self.assertIn("> saving.epoch_closed > …", chain)
            self.assertLessEqual(len(chain), MAX_CHAIN_CHARS)

    def test_long_name_is_cut(self):
        self.assertEqual(len(format_row([StackFrame("f" * 300, "p/a.py", 1), GAP], range(2))), MAX_CHAIN_CHARS)

    def test_installed_program_is_not_a_library(self):
        for start, expected in (
            (["lab/__main__.py:1 in <module>"], {1}),
            ([SCRIPT, "lab/cli.py:1 in main"], {2}),
            (["click/core.py:1 in main", "lab/cli.py:1 in train"], {0, 2}),
        ):
            self.assertEqual(find_library_frames(parse_path(*start, FORK, "lab/model.py:1 in step")), expected)
