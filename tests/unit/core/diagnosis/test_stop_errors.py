"""Which errors an ordinary stop explains."""

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.core.diagnosis.stop_errors import is_caused_by_stop
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.rank_errors import RankError

ORDINARY = (
    "KeyboardInterrupt",
    "TimeIsUp",
    "RuntimeError: saved a checkpoint after SIGTERM",
    "StopTraining: at step 7",
    "TrainingStopped: at step 7",
    "subprocess.CalledProcessError: Command 'train.py' returned non-zero exit status 143.",
    "subprocess.CalledProcessError: Command 'train.py' returned non-zero exit status 130.",
    "torch.distributed.elastic.multiprocessing.api.SignalException: Process 7 got signal: 15",
    "RuntimeError: received SIGTERM",
    "RuntimeError: [gloo/transport/tcp/pair.cc:534] Connection closed by peer",
    "DistBackendError: ncclSystemError",
    "RuntimeError: DataLoader worker (pid 7) is killed by signal: Terminated.",
    "RuntimeError: DataLoader worker (pid(s) 7) exited unexpectedly",
    "RuntimeError: Pin memory thread exited unexpectedly",
)
FAILURES = (
    "MemoryError",
    "CheckpointFailed",
    "RuntimeError: failed to write the checkpoint after SIGTERM",
    "RuntimeError: could not save after SIGTERM",
    "subprocess.CalledProcessError: Command 'train.py' returned non-zero exit status 137.",
    "OSError: [Errno 28] No space left on device (while handling RuntimeError: Connection closed by peer)",
    "TypeError: cannot pickle 'generator' object (while handling KeyboardInterrupt)",
    "PermissionError: [Errno 13] Permission denied: 'SIGTERM.pt'",
    "ConnectionResetError: [Errno 104] Connection reset by peer",
    "RuntimeError: DataLoader worker (pid 7) is killed by signal: Killed.",
    "ImportError: cannot import name 'save'",
)


def is_ordinary(text, code="save()", stderr=b""):
    kind, _, message = text.partition(": ")
    return is_caused_by_stop(RankError(kind, message, StackFrame.parse(f"train.py:3 in <module>: {code}")), stderr)


class StopErrorTests(SynchronousTestCase):
    def test_ordinary_errors(self):
        self.assertEqual([text for text in ORDINARY if not is_ordinary(text)], [])

    def test_failed_saves(self):
        self.assertEqual(list(filter(is_ordinary, FAILURES)), [])

    def test_interrupted_import(self):
        self.assertTrue(is_ordinary("RuntimeError: Error calling __set_name__", "import torch"))
        self.assertTrue(is_ordinary("ImportError: initialization failed", stderr=b"KeyboardInterrupt"))
        self.assertFalse(is_ordinary("ModuleNotFoundError: No module named 'boto3'", "import boto3"))

    def test_batch_from_a_worker_that_the_signal_killed(self):
        self.assertTrue(is_ordinary("EOFError", stderr=b"line 541, in rebuild_storage_fd"))
        self.assertTrue(is_ordinary("EOFError", stderr=b"in \x1b[35mrebuild_storage_fd\x1b[0m"))
