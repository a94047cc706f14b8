"""What is quoted from the output that just preceded a rank's failure: a logger's warning, or a child's exception."""

from unittest import TestCase

from flodl_tw.agent.workers.exit_cause import explain_exit
from flodl_tw.core.diagnosis.attribution import describe_error
from flodl_tw.core.diagnosis.child_errors import explain_broken_pipe
from flodl_tw.core.diagnosis.host_faults import is_script_error
from flodl_tw.core.diagnosis.recent_output import MAX_SECONDS, RecentOutput
from flodl_tw.core.diagnosis.stderr import parse_stderr_tail
from flodl_tw.core.errors import WireError
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.framing import MAX_LATER_BYTES
from flodl_tw.core.wire.rank_errors import MAX_FIELD_CHARS, RankError, decode_report, encode_report

NAN = "WARNING:root:loss is nan"
QUOTED = f"{NAN} (a warning just before the exit)"
EOF = RankError("EOFError", "", StackFrame.parse("/home/train.py:19 in main: pipe.recv()"))


def format_traceback(exception, file="/home/sim.py"):
    return f'Traceback (most recent call last):\n  File "{file}", line 3, in step\n    act()\n{exception}\n'


def quote(recent, old=""):
    error = parse_stderr_tail(f"{old}{recent}".encode(), recent_bytes=len(recent.encode()))
    return error and error.message


def explain(recent, error=EOF, old=""):
    return explain_broken_pipe(error, f"{old}{recent}".encode(), len(recent)).message


class RecentOutputTests(TestCase):
    def test_bytes_are_counted_from_the_start_of_a_second(self):
        output = RecentOutput()
        for now, size in ((1.2, 1), (5.1, 10), (5.9, 100), (8, 1000)):
            output.add(now, size)
        self.assertEqual([output.count_since(time) for time in (0, 5.5, 6, 9)], [1111, 1110, 1000, 0])

    def test_memory_is_bounded(self):
        output = RecentOutput()
        for now in range(1000):
            output.add(now, 1)
        self.assertEqual(output.count_since(0), MAX_SECONDS)


class WarningTests(TestCase):
    def test_recent_warning_of_a_logger_is_the_reason(self):
        for line in (
            NAN,
            "2026-01-01 10:00:00,123 - train - WARNING - loss is nan",
            "[2026-01-01 10:00:00][__main__][WARNING] - torch.isnan(loss) is true",
            "W0101 10:00:00.123456 140 train.py:7] loss is nan",
            "Warning: torch.cuda is unavailable",
        ):
            self.assertEqual(quote(f"INFO:root:loaded\n{line}\n"), f"{line} (a warning just before the exit)")

    def test_warning_is_found_among_other_output(self):
        for old, recent in (
            (" 10%|#   | 1/10 [00:01<00:09, 1it/s]", f"{NAN}\n"),
            ("", f"{NAN}\nwandb: Synced 5 files\nwandb: WARNING no summary\n"),
            ("", f"wandb: Synced 5 files\n{NAN}\n"),
            ("", f"{NAN}\n[rank1]:[W101 10:00:00.1 Group.cpp:1] Warning: leak (function operator())\n"),
        ):
            self.assertEqual(quote(recent, old), QUOTED)

    def test_old_warning_is_skipped(self):
        self.assertEqual(quote("", f"loaded\n{NAN}\n"), "loaded")
        self.assertIsNone(quote("a.py:1: UserWarning: slow\n  f()\n", f"{NAN}\n"))

    def test_warnings_of_python_and_torch_are_skipped(self):
        for line in (
            "WARNING:py.warnings:/home/a.py:1: UserWarning: slow",
            "[W101 10:00:00.1 socket.cpp:207] Warning: no host name",
            "[rank0]:W0101 10:00:00.123000 77 site-packages/torch/_dynamo/utils.py:1] slow",
            "WARNING:torch.distributed.c10d:slow",
            "[2024-01-01 10:00:00,123] torch._dynamo.convert_frame: [WARNING] slow",
        ):
            self.assertEqual(quote(f"no shards\n{line}\n"), "no shards")

    def test_warning_during_cleanup_does_not_displace_the_reason(self):
        self.assertEqual(quote(f"no shards\n{NAN}\n"), f"no shards (followed by a warning: {NAN})")
        self.assertEqual(quote(f"{NAN}\n", "fatal: no shards\n"), f"fatal: no shards (followed by a warning: {NAN})")

    def test_old_message_may_still_be_the_reason(self):
        self.assertEqual(quote(f"{NAN}\n", "no shards\n"), f"{QUOTED[:-1]}; an earlier message: no shards)")

    def test_later_message_displaces_a_warning(self):
        self.assertEqual(quote(f"{NAN}\nno shards\n"), "no shards")

    def test_logged_exception_keeps_the_warning(self):
        logged = format_traceback("KeyError: 1")
        self.assertEqual(quote(f"{NAN}\n", logged), f"1 (followed by a warning: {NAN})")
        self.assertEqual(quote(f"bye\n{NAN}\n", logged), f"1 (followed by: bye) (followed by a warning: {NAN})")

    def test_error_records_what_it_would_be_without_the_warning(self):
        for old in ("INFO:root:step 7\n", "no shards\n", format_traceback("KeyError: 1")):
            stderr = f"{old}{NAN}\n".encode()
            plain, _ = explain_exit(1, stderr, str)
            quoted, _ = explain_exit(1, stderr, str, None, len(NAN) + 1)
            _, received = decode_report(encode_report(0, quoted))
            self.assertIn(NAN, received.message)
            self.assertEqual(received.without_warning, (plain.type, plain.message, plain.frame))
            self.assertIsNone(plain.without_warning)

    def test_long_error_still_fits_in_a_frame(self):
        kind, message, line = ("\N{GRINNING FACE}" * size for size in MAX_FIELD_CHARS.values())
        texts = kind, message, StackFrame.parse(line)
        self.assertLessEqual(len(encode_report(0, RankError(*texts, without_warning=texts))), MAX_LATER_BYTES)

    def test_incomplete_record_is_refused(self):
        with self.assertRaisesRegex(WireError, "without_warning"):
            decode_report(encode_report(0, RankError("a", "b", StackFrame.parse("c"), without_warning=("a",))))

    def test_no_line_is_called_the_last(self):
        self.assertEqual(parse_stderr_tail(f"loaded\n{NAN}\n".encode()).text, "message on stderr: loaded")


class ChildErrorTests(TestCase):
    CHILD = "Process ForkProcess-1:\n" + format_traceback("KeyError: 10")
    REMARK = "(a child process raised KeyError: 10, at sim.py:3 in step: act())"

    def test_childs_exception_explains_a_pipe_error(self):
        own = format_traceback("EOFError", "/home/train.py")
        sibling = "Process ForkProcess-2:\n" + format_traceback("BrokenPipeError: [Errno 32] Broken pipe")
        for stderr in (self.CHILD, self.CHILD + own, own + self.CHILD, sibling + self.CHILD):
            self.assertEqual(explain(stderr), self.REMARK)
        for kind in ("BrokenPipeError", "ConnectionResetError", "_queue.Empty", "handled EOFError"):
            self.assertEqual(explain(self.CHILD, RankError(kind, "")), self.REMARK)

    def test_pipe_error_is_still_the_scripts_own(self):
        for error in (EOF, RankError("UnpicklingError", "pickle data was truncated", StackFrame.parse(EOF.line))):
            self.assertTrue(is_script_error(describe_error("a", 0, error)))

    def test_pipe_error_may_be_wrapped(self):
        stderr = self.CHILD + format_traceback("EOFError")
        self.assertEqual(explain(stderr, RankError("RuntimeError", "it died")), f"it died {self.REMARK}")
        self.assertEqual(explain(format_traceback("KeyError: 1") + "EOFError\n", RankError("OSError", "")), "")

    def test_wrapped_pipe_error_may_be_colored(self):
        stderr = self.CHILD + format_traceback("\x1b[1;35mEOFError\x1b[0m")
        self.assertEqual(explain(stderr, RankError("RuntimeError", "it died")), f"it died {self.REMARK}")

    def test_chain_shows_its_original_exception(self):
        cause = "The above exception was the direct cause of the following exception:\n"
        self.assertIn("raised KeyError: 10 (wrapped", explain(self.CHILD + cause + format_traceback("OSError: bad")))

    def test_unmarked_traceback_is_not_attributed_to_a_child(self):
        self.assertEqual(
            explain(format_traceback("KeyError: 10")), "(just after KeyError: 10, at sim.py:3 in step: act())"
        )

    def test_long_message_leaves_room_for_the_line(self):
        self.assertIn("sim.py:3", explain(self.CHILD.replace("10", "word " * 500)))

    def test_unrelated_exceptions_are_left_out(self):
        lost_peer = "RuntimeError: Connection closed by peer"
        self.assertEqual(explain("", old=self.CHILD), "")
        self.assertEqual(explain(self.CHILD, RankError("ValueError", "bad")), "bad")
        self.assertEqual(explain(self.CHILD, RankError("DistNetworkError", "EOFError")), "EOFError")
        for exception in ("KeyboardInterrupt", lost_peer):
            self.assertEqual(explain("Process Process-1:\n" + format_traceback(exception)), "")
