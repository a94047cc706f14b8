"""Classification of the errors with which NCCL and CUDA end a rank."""

from dataclasses import replace

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.diagnosis.root_cause import find_culprit, is_consequence
from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.diagnosis.stderr import explain_aborted_communicator, parse_stderr_tail
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.rank_errors import RankError

LOG = "[rank1]:[E1225 09:55:49.202209202 ProcessGroupNCCL.cpp:638] [TC][rank=1][name=0] "
WHAT = "  what():  [PG ID 0 Rank 1] Process group watchdog thread terminated with exception: "
ECC = "CUDA error: uncorrectable ECC error encountered"


def abort(line):
    error = parse_stderr_tail(f"{line}\nframe #3: <unknown function> + 0x891f5\n".encode())
    return RunFailure(FailureKind.RANK_EXIT, "", "a", 1, -6).with_error(error)


class ClassificationTests(SynchronousTestCase):
    def test_source_line_and_path_have_no_symptoms(self):
        for directory in ("run", "lr=0.1,bs=32", "gloo, timeout"):
            line = f'{directory}/train.py:4 in <module>: init_process_group("gloo", timeout=timedelta(seconds=60))'
            self.assertEqual(
                classify(RankError("NameError", "name 'timedelta' is not defined", StackFrame.parse(line))), set()
            )

    def test_reserved_types_count_only_as_types(self):
        self.assertEqual(classify(RankError("logged OSError", "crash: x")), {Symptom.LOGGED})
        self.assertEqual(classify(RankError("crash", "logged x")), {Symptom.CRASH})

    def test_texts_of_current_nccl(self):
        for message, symptoms in (
            ("Failed to get NCCL unique ID: invalid usage", {Symptom.NCCL_CONNECT}),
            ("Failed to initialize NCCL communicator: invalid usage", {Symptom.NCCL_CONNECT, Symptom.NETWORK}),
            ("Multiple Ranks are using the same GPU/Partition.", {Symptom.INVALID_DEVICE}),
        ):
            self.assertEqual(classify(RankError("RuntimeError", message)), symptoms)


class AbortTests(SynchronousTestCase):
    def test_timeouts_and_remote_errors_are_consequences(self):
        for prefix, message in (
            (LOG, "Aborting process on rank 1 due to timeout - timeout watchdog detected operation timeout"),
            (LOG, "Operation timed out after 8416 ms"),
            (WHAT, "Watchdog caught collective operation timeout: WorkNCCL(SeqNum=7)"),
            (WHAT, "NCCL error: remote process exited or there was a network error"),
            (WHAT, "[1] is setting up NCCL communicator and retrieving ncclUniqueId from [0]"),
        ):
            failure = abort(prefix + message)
            self.assertIn(message, failure.error)
            self.assertEqual((is_consequence(failure), find_culprit(failure)), (True, None))

    def test_device_error_counts_toward_quarantine(self):
        for prefix in (LOG, WHAT):
            failure = abort(prefix + ECC)
            self.assertEqual((failure.error, find_culprit(failure)), (ECC, "a"))

    def test_aborted_communicator_is_explained_by_the_watchdog(self):
        aborted = RankError(
            "RuntimeError", "NCCL communicator was aborted after a previous error", StackFrame.parse("a.py:1 in f")
        )
        other, stderr = replace(aborted, message="bad batch"), (LOG + ECC).encode()
        self.assertEqual(explain_aborted_communicator(aborted, stderr), replace(aborted, message=ECC))
        self.assertEqual(explain_aborted_communicator(aborted, b""), aborted)
        self.assertEqual(explain_aborted_communicator(other, stderr), other)

    def test_uncertain_failure_does_not_count(self):
        self.assertIsNone(find_culprit(replace(abort(LOG + ECC), is_certain=False)))

    def test_network_error_and_unexplained_abort_do_not_count(self):
        for line in (LOG + "Aborting process on rank 1 due to error - unhandled system error", f"retrying: {ECC}"):
            self.assertEqual((is_consequence(abort(line)), find_culprit(abort(line))), (False, None))
