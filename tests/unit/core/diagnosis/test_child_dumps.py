"""The crash of a process that a fork server started, which the rank may have survived."""

from itertools import zip_longest
from unittest import TestCase

from flodl_tw.core.diagnosis.stderr import explain_crashed_subprocess, parse_stderr_tail
from flodl_tw.core.diagnosis.stderr_tail import TAIL_BYTES, StderrTail
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.rank_errors import RankError

DUMP = b"""\
Fatal Python error: Segmentation fault

Current thread 0x00007f01 [python] (most recent call first):
  File "/home/train.py", line 4 in score
  File "/usr/lib/python3.14/multiprocessing/process.py", line 320 in _bootstrap
  File "/usr/lib/python3.14/multiprocessing/forkserver.py", line 340 in main
  File "<string>", line 1 in <module>

Current thread's C stack trace (most recent call first):
  Binary file "/usr/bin/python", at +0x2ad17a [0x55b558f8117a]

Extension modules: numpy._core._multiarray_umath (total: 1)
"""
TRACEBACK = b"""\
Traceback (most recent call last):
  File "/home/train.py", line 9, in main
    load()
ValueError: no shards
"""
SHUTDOWN_DUMP = b"".join(line for line in DUMP.splitlines(True) if b" File " not in line or b"train.py" in line)
POOL = RankError(
    "concurrent.futures.process.BrokenProcessPool", "terminated", StackFrame.parse("/home/train.py:9 in main: result()")
)
COMMAND = RankError(
    "subprocess.CalledProcessError", "cp returned 1", StackFrame.parse("/home/train.py:12 in main: upload()")
)
REMARK = "(earlier, a child process crashed: Segmentation fault, at train.py:4 in score)"


def keep_tail(stderr):
    tail = StderrTail(TAIL_BYTES)
    tail.append(stderr)
    return tail.read()


class ChildDumpTests(TestCase):
    def test_recent_crash_explains_a_broken_pool(self):
        error = explain_crashed_subprocess(POOL, keep_tail(DUMP), len(DUMP))
        self.assertEqual(error.message, "a subprocess crashed: Segmentation fault")
        self.assertEqual(error.line, "/home/train.py:4 in score")

    def test_message_before_the_crash_of_a_pools_worker_is_quoted(self):
        error = explain_crashed_subprocess(POOL, keep_tail(b"LLVM ERROR: no thread\n" + DUMP), len(DUMP))
        self.assertEqual(error.child_message, "LLVM ERROR: no thread")

    def test_later_error_that_resembles_a_dump_is_kept(self):
        for message in ("error: bad value, line 12 in config.yaml", "3 shards could not be decoded (total: 128)"):
            self.assertEqual(
                parse_stderr_tail(keep_tail(b"loading\n" + DUMP + f"{message}\n".encode())).message, message
            )

    def test_old_crash_is_only_a_remark(self):
        error = explain_crashed_subprocess(POOL, keep_tail(DUMP + b"step 9\n"), len(b"step 9\n"))
        self.assertEqual((error.message, error.line), (f"terminated {REMARK}", POOL.line))

    def test_crash_does_not_replace_a_commands_error(self):
        error = explain_crashed_subprocess(COMMAND, keep_tail(DUMP), len(DUMP))
        self.assertEqual((error.message, error.line), (f"cp returned 1 {REMARK}", COMMAND.line))

    def test_commands_own_crash_counts_at_any_age(self):
        dump = DUMP.replace(b"multiprocessing/forkserver.py", b"runpy.py")
        self.assertEqual(explain_crashed_subprocess(COMMAND, dump).message, "a subprocess crashed: Segmentation fault")

    def test_deep_stack_may_be_a_childs(self):
        frame = b'  File "/home/train.py", line 4 in score\n'
        dump = DUMP.replace(frame, frame * 97).replace(b"multiprocessing/forkserver.py", b"runpy.py")
        self.assertEqual(explain_crashed_subprocess(COMMAND, keep_tail(dump)).message, f"cp returned 1 {REMARK}")

    def test_crash_during_shutdown_may_be_a_childs(self):
        traceback = b'Traceback (most recent call last):\n  File "/home/train.py", line 20, in <module>\n'
        for error in (POOL, COMMAND):
            explained = explain_crashed_subprocess(error, keep_tail(SHUTDOWN_DUMP + traceback))
            self.assertEqual((explained.message, explained.line), (f"{error.message} {REMARK}", error.line))

    def test_commands_crash_in_a_thread_is_not_during_shutdown(self):
        dump = SHUTDOWN_DUMP.replace(b"score\n", b'score\n  File "/usr/lib/threading.py", line 9 in _bootstrap\n')
        self.assertEqual(explain_crashed_subprocess(COMMAND, dump).message, "a subprocess crashed: Segmentation fault")

    def test_crash_on_an_older_python_counts_at_any_age(self):
        dump = DUMP.partition(b"Current thread's C stack")[0]
        self.assertEqual(explain_crashed_subprocess(POOL, dump).message, "a subprocess crashed: Segmentation fault")

    def test_dumps_are_not_the_ranks_last_message(self):
        for dumps in (DUMP, SHUTDOWN_DUMP, DUMP + DUMP, DUMP.replace(b"\n", b"\r\n")):
            self.assertIsNone(parse_stderr_tail(keep_tail(dumps)))
            self.assertEqual(parse_stderr_tail(keep_tail(b"no shards\n" + dumps)).message, "no shards")
            self.assertEqual(parse_stderr_tail(keep_tail(dumps + b"no shards\n")).message, "no shards")

    def test_interleaved_dumps_are_not_the_ranks_last_message(self):
        for start in (b"Fatal Python error: ", b"Fatal Python error: Segmentation fault"):
            dumps = start + DUMP.partition(b"Extension")[0] + DUMP.removeprefix(start)
            self.assertEqual(parse_stderr_tail(keep_tail(b"no shards\n" + dumps)).message, "no shards")

    def test_message_between_two_dumps_is_kept(self):
        self.assertEqual(parse_stderr_tail(keep_tail(DUMP + b"no shards\n" + DUMP)).message, "no shards")

    def test_traceback_survives_at_any_position_in_a_dump(self):
        for position in range(len(DUMP)):
            error = parse_stderr_tail(keep_tail(DUMP[:position] + TRACEBACK + DUMP[position:]))
            self.assertEqual((error.type, error.line), ("ValueError", "/home/train.py:9 in main: load()"), position)

    def test_traceback_survives_if_its_lines_alternate_with_a_dumps(self):
        pairs = zip_longest(DUMP.splitlines(True), TRACEBACK.splitlines(True), fillvalue=b"")
        error = parse_stderr_tail(keep_tail(b"".join(map(b"".join, pairs))))
        self.assertEqual(error.text, "ValueError: no shards, at /home/train.py:9 in main: load()")

    def test_message_during_a_dump_is_kept(self):
        stderr = DUMP.replace(b"Current thread's", b"no shards\nCurrent thread's")
        self.assertEqual(parse_stderr_tail(keep_tail(stderr)).message, "no shards")

    def test_dump_of_an_older_python_is_not_the_ranks_last_message(self):
        dump = DUMP.partition(b"Current thread's C stack")[0]
        self.assertEqual(parse_stderr_tail(keep_tail(b"no shards\n" + dump)).message, "no shards")

    def test_message_after_a_dump_is_kept_whole(self):
        stderr = b"loading" + DUMP + b"Thread pool could not start\n"
        self.assertEqual(parse_stderr_tail(keep_tail(stderr)).message, "Thread pool could not start")

    def test_unfinished_dump_is_not_the_ranks_last_message(self):
        stderr = b"no shards\n" + DUMP + b"Fatal Python error: Segmentation fault"
        self.assertEqual(parse_stderr_tail(keep_tail(stderr)).message, "no shards")

    def test_dump_is_not_the_reason_for_the_ranks_abort(self):
        abort = DUMP.replace(b"Segmentation fault", b"Aborted").replace(b"4 in score", b"9 in main")
        error = parse_stderr_tail(keep_tail(b"no shards\n" + DUMP + abort), has_crashed=True)
        self.assertEqual((error.message, error.line), ("no shards", "/home/train.py:9 in main"))
