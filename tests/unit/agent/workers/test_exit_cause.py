"""The likely cause of a signal that has killed a rank or a DataLoader worker."""

from unittest import TestCase

from flodl_tw.agent.workers.exit_cause import NO_OOM_HINT, OOM_HINT, describe_sigkill, explain_killed_worker
from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.diagnosis.failure_text import format_cause
from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.wire.rank_errors import RankError, decode_report, encode_report

KILLED = "DataLoader worker (pid 7) is killed by signal: Killed."
EXITED = "DataLoader worker (pid(s) 7) exited unexpectedly"


class SigkillTests(TestCase):
    def test_hint_depends_on_the_oom_counter(self):
        hints = [describe_sigkill(kills, shows_count=False) for kills in (None, 0, 2)]
        self.assertEqual(hints, [OOM_HINT, NO_OOM_HINT, OOM_HINT])
        self.assertIn("2 processes", describe_sigkill(2, shows_count=True))

    def test_only_a_loader_worker_that_died_of_sigkill_gets_the_hint(self):
        for message, stderr, has_hint in (
            (KILLED, "", True),
            (EXITED, KILLED, True),
            (EXITED, KILLED.replace("Killed", "Bus error"), False),
            ("boom", KILLED, False),
        ):
            error = explain_killed_worker(RankError("RuntimeError", message), stderr.encode(), lambda: "hint")
            self.assertEqual(error.message, f"{message} (hint)" if has_hint else message)

    def test_loader_worker_that_died_of_an_unknown_cause_gets_a_weaker_hint(self):
        error = explain_killed_worker(RankError("RuntimeError", EXITED), b"", lambda: "hint")
        self.assertIn("often run out of host memory", error.message)


class WorkerCrashTests(TestCase):
    SEGFAULT = b"ERROR: Unexpected segmentation fault encountered in worker.\n\0"
    BUS_ERROR = b"ERROR: Unexpected bus error encountered in worker. This might be caused by insufficient shared memory"
    ABORT = b"Fatal Python error: Aborted\n\nCurrent thread 0x1 [python] (most recent call first):\n"
    FETCH = b'  File "reductions.py", line 541, in \x1b[35mrebuild_storage_fd\x1b[0m\n'

    def explain(self, stderr, kind="RuntimeError", message=EXITED, old=b""):
        error = explain_killed_worker(RankError(kind, message), old + stderr, lambda: "hint", len(stderr))
        return error.message.removeprefix(message).strip(" ()")

    def test_signal_that_the_worker_printed_is_named(self):
        self.assertEqual(self.explain(self.SEGFAULT), "a DataLoader worker was killed by signal: Segmentation fault")
        self.assertRegex(self.explain(self.SEGFAULT + self.BUS_ERROR), "signal: Bus error; /dev/shm may be full$")

    def test_old_crash_is_called_earlier(self):
        self.assertRegex(self.explain(b"Traceback\n", old=self.SEGFAULT), "^earlier, .*: Segmentation fault$")

    def test_abort_counts_only_in_a_worker(self):
        self.assertRegex(self.explain(self.ABORT + b'  File "worker.py", line 3 in _worker_loop\n'), "signal: Aborted$")
        self.assertIn("host memory", self.explain(self.ABORT + b'  File "train.py", line 3 in <module>\n'))

    def test_failed_fetch_gets_the_signal(self):
        for kind, message in (("EOFError", ""), ("RuntimeError", "Pin memory thread exited unexpectedly")):
            self.assertIn("Segmentation fault", self.explain(self.SEGFAULT + self.FETCH, kind, message))
            self.assertEqual(self.explain(self.FETCH, kind, message), "")

    def test_crash_that_the_program_survived_does_not_explain_another_error(self):
        self.assertEqual(self.explain(self.SEGFAULT + self.FETCH, "ValueError", "bad label"), "")
        self.assertEqual(self.explain(self.SEGFAULT, "EOFError", "Ran out of input"), "")

    def test_signal_that_torch_has_named_is_not_repeated(self):
        self.assertEqual(self.explain(self.SEGFAULT, message=KILLED.replace("Killed", "Segmentation fault")), "")


class WorkerMessageTests(TestCase):
    MESSAGE = b"LLVM ERROR: CUDA error: no thread\n"
    DUMP = WorkerCrashTests.ABORT + b'  File "worker.py", line 3 in _worker_loop\n'
    TRACEBACK = b"[rank1]: Traceback (most recent call last):\n[rank1]: RuntimeError: the worker died\n"
    ABORTED = KILLED.replace("Killed", "Aborted")

    def explain(self, message, stderr, old=b""):
        recent = stderr + self.TRACEBACK
        return explain_killed_worker(RankError("RuntimeError", message), old + recent, lambda: "hint", len(recent))

    def test_last_message_before_the_crash_is_quoted(self):
        for message in (self.ABORTED, EXITED):
            for crash in (self.DUMP, self.DUMP * 2, WorkerCrashTests.SEGFAULT, WorkerCrashTests.SEGFAULT * 2, b""):
                error = self.explain(message, b"loading\n" + self.MESSAGE + crash)
                self.assertEqual(error.child_message, "LLVM ERROR: CUDA error: no thread", crash)

    def test_quote_has_no_effect_on_the_symptoms(self):
        error = self.explain(self.ABORTED, self.MESSAGE + self.DUMP)
        self.assertEqual(classify(error), {Symptom.DEAD_WORKER})

    def test_unrelated_output_is_not_quoted(self):
        self.assertEqual(self.explain(KILLED, self.MESSAGE).child_message, "")
        self.assertEqual(self.explain(EXITED, b"", old=self.MESSAGE).child_message, "")
        self.assertEqual(self.explain(self.ABORTED, b"INFO step 9\n" + self.DUMP + self.MESSAGE).child_message, "")

    def test_quote_reaches_the_controller_and_every_form_of_the_cause(self):
        error = self.explain("The loader failed. " * 9 + self.ABORTED, self.MESSAGE + self.DUMP)
        _, received = decode_report(encode_report(1, error))
        failure = RunFailure(FailureKind.RANK_EXIT, "", "a", 1, 1).with_error(received)
        for text in (str(failure), "".join(format_cause(failure)), "".join(format_cause(failure, is_brief=True))):
            self.assertEqual(text.count("last message before the crash: LLVM ERROR"), 1, text)
