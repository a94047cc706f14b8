"""The error of a rank whose exception never reached the interpreter."""

from textwrap import indent
from unittest import TestCase

from flodl_tw.core.diagnosis.exit_record import read_exit_file
from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.diagnosis.failure_text import format_headline
from flodl_tw.core.diagnosis.signatures import classify
from flodl_tw.core.diagnosis.stderr import explain_crashed_subprocess, locate_last_fault, parse_stderr_tail
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.rank_errors import NO_EXCEPTION, RankError

LAST = RankError(NO_EXCEPTION, "closed")
USAGE = RankError("error", "no such option")
PRINTED = RankError("OSError", "full", StackFrame.parse("b.py:2 in g"))
BOX = """\
╭─ Traceback (most recent call last) ─╮
│ /jobs/a/long/directory/tra          │
│ in.py:7 in main                     │
│                                     │
│    6 def main():                    │
│ ❱  7 │   load()                     │
╰─────────────────────────────────────╯
OSError: full
"""


def format_traceback(exception, function="f"):
    return f'Traceback (most recent call last):\n  File "a.py", line 1, in {function}\n{exception}\n'


def explain(status, handled, printed, *, function="f"):
    code = status if isinstance(status, int) else 1
    text = f"7 {code}\n{format_traceback(f'SystemExit: {status}', function)}\0"
    text += f"\n{format_traceback(handled)}" if handled else ""
    return read_exit_file(text.encode()).explain(printed, code)


def format_thread(title, file):
    frames = f'  File "{file}", line 2 in f\n' if file else "  <no Python frame>\n"
    return f"{title} 0x7f00 (most recent call first):\n{frames}\n"


class ExitRecordTests(TestCase):
    def test_record_is_preferred_to_stderr(self):
        for status, handled, expected in (
            (1, "KeyError: lr", ("KeyError", "lr")),
            (3, "KeyError: lr", ("handled KeyError", "lr")),
            ("lr", "KeyError: lr", ("KeyError", "lr")),
            ("bad config", "KeyError: lr", ("KeyError", "lr (exit message: bad config)")),
            ("no data", "", ("SystemExit", "no data")),
        ):
            self.assertEqual(explain(status, handled, PRINTED), RankError(*expected, StackFrame("f", "a.py", 1)))

    def test_exit_without_a_reason_adds_only_its_line(self):
        for printed, expected in (
            (None, RankError("SystemExit", "3", StackFrame.parse("a.py:1 in f"))),
            (LAST, RankError(NO_EXCEPTION, "closed", StackFrame.parse("a.py:1 in f"))),
            (USAGE, USAGE),
            (PRINTED, PRINTED),
        ):
            self.assertEqual(explain(3, "", printed), expected)
        self.assertIsNone(explain(3, "", None, function="<module>"))

    def test_literal_exit_code_at_module_level_has_a_line(self):
        text = f"7 5\n{format_traceback('    sys.exit(5)', '<module>')}SystemExit: 5\n\0"
        self.assertEqual(read_exit_file(text.encode()).explain(None, 5).line, "a.py:1 in <module>: sys.exit(5)")

    def test_warning_with_a_symptom_does_not_hide_the_last_words(self):
        printed = RankError(NO_EXCEPTION, "no dataset (followed by a warning: upload timed out)")
        self.assertEqual(explain(1, "ImportError: apex", printed).message, "apex (followed by: no dataset)")

    def test_last_words_follow_a_handled_exception_unless_they_repeat_it(self):
        self.assertEqual(explain(1, "ImportError: apex", LAST).message, "apex (followed by: closed)")
        self.assertEqual(explain(1, "OSError: closed", LAST).message, "closed")
        for noise in ("[W1226 socket.cpp:204] no hostname", "Connection closed by peer"):
            self.assertEqual(explain(1, "KeyError: lr", RankError(NO_EXCEPTION, noise)).message, "lr")

    def test_traceback_of_a_subprocess_is_preferred_to_its_status(self):
        self.assertEqual(explain(1, "subprocess.CalledProcessError: status 1", PRINTED), PRINTED)

    def test_exit_message_that_ends_with_the_exception_is_not_repeated(self):
        self.assertEqual(
            explain("python: No module named a.b", "ImportError: No module named a.b", None).message,
            "No module named a.b",
        )

    def test_remark_adds_no_symptom(self):
        self.assertEqual(classify(explain("bad config", "KeyError: lr", None)), set())

    def test_malformed_file_is_ignored(self):
        for data in (b"", b"7 x\n", b"7 1\n\xff\0"):
            self.assertIsNone(read_exit_file(data))


class StderrTests(TestCase):
    def test_rich_traceback(self):
        for text in (BOX, indent(BOX, " " * 9)):
            error = parse_stderr_tail(f"{text}wandb: synced\n".encode())
            self.assertEqual(
                error,
                RankError("OSError", "full", StackFrame.parse("/jobs/a/long/directory/train.py:7 in main: load()")),
            )

    def test_loguru_traceback(self):
        text = format_traceback("OSError: full").replace("  File", "> File")
        self.assertEqual(
            parse_stderr_tail(text.encode()), RankError("OSError", "full", StackFrame.parse("a.py:1 in f"))
        )

    def test_output_at_exit_does_not_hide_the_message(self):
        for text, message in (
            ("no data\nwandb: synced\n[rank0]:[W1226 NCCL.cpp:1] not destroyed\n", "no data"),
            ("wandb: synced\n", "wandb: synced"),
            ("Error: no such option\nclosed\n", "no such option (followed by: closed)"),
        ):
            self.assertEqual(parse_stderr_tail(text.encode()).message, message)

    def test_line_of_a_crash_is_that_of_its_thread_or_else_of_the_main_thread(self):
        other, main = format_thread("Thread", "other.py"), format_thread("Thread", "main.py")
        for stacks, line in (
            (format_thread("Current thread", "own.py") + main, "own.py:2 in f"),
            (format_thread("Current thread", "") + main, "main.py:2 in f"),
            (other + main, "main.py:2 in f"),
            (other + format_thread("Thread", ""), ""),
            (other * 100 + "...\n", ""),
        ):
            text = f"terminate called\nFatal Python error: Aborted\n\n{stacks}"
            error = parse_stderr_tail(text.encode(), has_crashed=True)
            self.assertEqual(error, RankError(NO_EXCEPTION, "terminate called", StackFrame.parse(line)))

    def test_last_fault_is_located(self):
        stderr = f"Fatal Python error: Bus error\n\n{format_thread('Current thread', 'own.py')}".encode()
        self.assertEqual((str(locate_last_fault(stderr).frame), locate_last_fault(b"").frame), ("own.py:2 in f", None))

    def test_survived_exception_does_not_explain_an_abort(self):
        stack = format_thread("Thread", "main.py")
        text = f"{format_traceback('OSError: full')}double free\nFatal Python error: Aborted\n\n{stack}"
        self.assertEqual(parse_stderr_tail(text.encode(), has_crashed=True).message, "double free")

    def test_broken_pool_is_explained_by_the_crash_of_its_worker(self):
        stderr = f"Fatal Python error: Segmentation fault\n\n{format_thread('Current thread', 'own.py')}".encode()
        broken = RankError(
            "concurrent.futures.process.BrokenProcessPool", "terminated abruptly", StackFrame.parse("a.py:1 in f")
        )
        expected = RankError(broken.type, "a subprocess crashed: Segmentation fault", StackFrame.parse("own.py:2 in f"))
        self.assertEqual(explain_crashed_subprocess(broken, stderr), expected)
        self.assertEqual(explain_crashed_subprocess(PRINTED, stderr), PRINTED)

    def test_call_of_sys_exit_is_not_called_an_exception(self):
        failure = RunFailure(FailureKind.RANK_EXIT, "", "a", 0, 42).with_error(
            RankError("SystemExit", "42", StackFrame.parse("a.py:1 in f"))
        )
        self.assertEqual(format_headline(failure), "rank 0 on a exited with code 42")
