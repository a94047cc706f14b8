"""The reason and the line of a crash survive faulthandler's dump of all threads."""

import itertools
import unittest

from flodl_tw.core.diagnosis.stderr import parse_stderr_tail
from flodl_tw.core.diagnosis.stderr_tail import MAX_LINE_BYTES, MAX_STACK_BYTES, StderrTail

MAX_BYTES = 4096
REASON = "  what():  CUDA error: uncorrectable ECC error encountered\n"
EXPECTED = "CUDA error: uncorrectable ECC error encountered"
LIBRARY_FRAME = f'  File "/env/site-packages/{"storage/" * 50}session.py", line 7 in wait\n'


def format_stack(kind, depth, function):
    own = f'  File "train.py", line 9 in {function}\n' if function else "  <no Python frame>\n"
    return f"{kind} 0x00007f01 (most recent call first):\n{LIBRARY_FRAME * depth}{own}\n"


def format_crash(*stacks):
    return f"{REASON}Fatal Python error: Aborted\n\n{''.join(stacks)}Extension modules: torch._C (total: 1)\n"


def read_tail(text, chunk_bytes=1000):
    tail, data = StderrTail(MAX_BYTES), text.encode()
    for start in range(0, len(data), chunk_bytes):
        tail.append(data[start : start + chunk_bytes])
    return tail.read()


def diagnose(text, chunk_bytes=1000):
    return parse_stderr_tail(read_tail(text, chunk_bytes), has_crashed=True).text


class StderrTailTests(unittest.TestCase):
    def test_thread_that_crashed_is_found_at_any_position_and_depth(self):
        for threads, depth, chunk_bytes in itertools.product((0, 32, 98), (1, 99), (4096, 1 << 24)):
            idle, crashed = format_stack("Thread", 2, "idle") * threads, format_stack("Current thread", depth, "step")
            for stacks in ((crashed, idle), (idle, crashed)):
                text = "loss 0.1\n" * 1000 + format_crash(*stacks)
                self.assertEqual(diagnose(text, chunk_bytes), f"{EXPECTED}, at train.py:9 in step")

    def test_chunks_can_end_anywhere(self):
        text = format_crash(format_stack("Thread", 1, "idle") * 12, format_stack("Current thread", 1, "step"))
        for newline in ("\n", "\r\n"):
            self.assertEqual(diagnose(text.replace("\n", newline), 1), f"{EXPECTED}, at train.py:9 in step")

    def test_crash_in_a_native_thread_has_the_line_of_the_main_thread(self):
        others = format_stack("Thread", 20, "idle") * 32 + format_stack("Thread", 20, "main")
        for crashed in ("", format_stack("Current thread", 0, "")):
            self.assertEqual(diagnose(format_crash(crashed, others)), f"{EXPECTED}, at train.py:9 in main")

    def test_idle_thread_is_not_blamed_if_the_main_thread_is_omitted(self):
        self.assertEqual(diagnose(format_crash(format_stack("Thread", 2, "idle") * 100, "...\n")), EXPECTED)

    def test_other_output_during_the_dump_does_not_end_it(self):
        idle = format_stack("Thread", 20, "idle").replace(":\n", ":\nloss 0.1\n") * 32
        text = format_crash(idle, format_stack("Current thread", 1, "step"))
        self.assertEqual(diagnose(text), f"{EXPECTED}, at train.py:9 in step")

    def test_later_crash_replaces_that_of_a_subprocess(self):
        text = format_crash(format_stack("Current thread", 1, "load")) + format_crash(format_stack("Thread", 1, "main"))
        self.assertEqual(diagnose(text), f"{EXPECTED}, at train.py:9 in main")

    def test_traceback_after_a_crash_is_kept(self):
        traceback = 'Traceback (most recent call last):\n  File "a.py", line 3, in f\n    go()\nOSError: worker died\n'
        text = format_crash(format_stack("Thread", 1, "idle") * 2) + traceback
        self.assertTrue(read_tail(text).endswith(traceback.encode()))

    def test_later_output_displaces_a_crash_that_the_rank_survived(self):
        text = format_crash(format_stack("Current thread", 1, "load")) + "loss 0.1\n" * 1000
        self.assertEqual(read_tail(text), text.encode()[-MAX_BYTES:])

    def test_size_is_bounded(self):
        stacks = format_stack("Current thread", 1000, "step"), format_stack("Thread", 1000, "main")
        self.assertLessEqual(len(read_tail(format_crash(*stacks))), MAX_BYTES + 2 * MAX_STACK_BYTES)
        self.assertEqual(len(read_tail("\r50%" * 20_000)), MAX_BYTES + MAX_LINE_BYTES)
