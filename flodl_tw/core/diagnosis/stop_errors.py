"""Tells a failed save from the errors that an ordinary stop causes.

The warning about a failed save covers an exception, a crash in native code, and a SIGKILL that the agent did not send,
such as the OOM killer's. It also covers a caught exception whose handler exits with an error, as in ``except Exception:
sys.exit(2)``. These do not cause it:

- An exit code alone, or death by the stop signal.
- ``sys.exit(130)`` or ``sys.exit(143)`` in an ``except`` block, unless the exception is an error of storage, memory or
  the GPU.
- ``KeyboardInterrupt``, or another exception whose name or message says that the program was asked to stop.
- The loss of a peer, or of a DataLoader worker that received the same signal.
- An error in an interrupted import, or a crash after the program has ended.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Final

from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.wire.rank_errors import RankError

_LOCAL_FAULTS: Final = (Symptom.WRITE_FAILED, Symptom.STORAGE_FAILED, Symptom.DEVICE, Symptom.OUT_OF_MEMORY)
_PEER_FAULTS: Final = (Symptom.LOST_PEER, Symptom.NETWORK, Symptom.MISMATCH, Symptom.GLOO_CONNECT)
_STOP_TYPE: Final = re.compile(
    r"interrupt|sig(nal|term|int)|terminat|preempt|shutdown|cancel|^stop|(exit|stop|stopped)$", re.IGNORECASE
)
_STOP_MESSAGE: Final = re.compile(
    r"(^|[ (]|Signals\.)(SIGTERM|SIGINT|KeyboardInterrupt|[Ss]ignal:? (2|15)|exit status (130|143))\b"
)
_STOP_PHRASE: Final = re.compile(r"(\w+ ){0,3}(terminated|interrupted|preempted)( by .*|\W*)", re.IGNORECASE)
_FAILED_SAVE: Final = re.compile(
    r"(not|failed to|unable to) (save|write)|(save|saving|checkpoint) ?failed", re.IGNORECASE
)
_CRASHED_WORKER: Final = re.compile(r"killed by signal: (Killed|Segmentation)")
_PIPE_ERRORS: Final = (
    "EOFError",
    "BrokenPipeError",
    "ConnectionResetError",
    "ConnectionRefusedError",
    "FileNotFoundError",
)
_IMPORT: Final = re.compile(r"(from \S+ )?import ")


def is_local_fault(error: RankError) -> bool:
    """Return whether the rank's own storage or GPU failed, which no stop explains."""
    return not classify(error).isdisjoint(_LOCAL_FAULTS)


def is_caused_by_stop(error: RankError, stderr: bytes) -> bool:
    """Return whether the stop signal, or a peer's exit, explains the error."""
    if is_local_fault(error):
        return False
    if not classify(error).isdisjoint(_PEER_FAULTS):
        return True
    # A program may save while it handles the exception that announced the stop.
    own = replace(error, message=error.message.partition("(while handling ")[0])
    return _is_stop_request(own) or _has_lost_worker(own, stderr) or _is_interrupted_import(own, stderr)


def _is_stop_request(error: RankError) -> bool:
    name = error.type.rpartition(".")[2]
    if _FAILED_SAVE.search(f"{name}: {error.message}"):
        # Such an error often names the signal too.
        return False
    is_control_flow = not error.message and not name.endswith("Error")
    has_stop_message = _STOP_MESSAGE.search(error.message) or _STOP_PHRASE.fullmatch(error.message)
    return is_control_flow or bool(_STOP_TYPE.search(name) or has_stop_message)


def _has_lost_worker(error: RankError, stderr: bytes) -> bool:
    if Symptom.DEAD_WORKER in classify(error):
        return not _CRASHED_WORKER.search(error.message)
    return is_failed_fetch(error, stderr)


def is_failed_fetch(error: RankError, stderr: bytes) -> bool:
    """Return whether a DataLoader failed to fetch a batch's file descriptors, as from a worker that has just died."""
    # In a colored traceback, an escape sequence precedes the function's name.
    is_pipe_error = error.type.endswith(_PIPE_ERRORS) and b"rebuild_storage_fd" in stderr
    return is_pipe_error or error.message.startswith("Pin memory thread exited")


def _is_interrupted_import(error: RankError, stderr: bytes) -> bool:
    """Return whether the rank was importing. Extension modules turn an interruption into errors of any type."""
    if error.type in ("ImportError", "SystemError") and b"KeyboardInterrupt" in stderr:
        return True
    return bool(error.frame and _IMPORT.match(error.frame.code)) and error.type != "ModuleNotFoundError"


def describe_stop_failure(ranks: str, error: str, *, is_shared: bool) -> str:
    """Say that ``ranks``, such as "ranks 0-3", died of ``error``. A shared error names the failed ranks itself."""
    subject = "a distributed save" if is_shared else ranks
    return f"{subject} failed during the stop, so a checkpoint may be incomplete: {error}"


def describe_peer_kill(grace: float) -> str:
    """Say that the peers of such a rank outlasted the grace period. NCCL waits for a dead rank until its timeout."""
    reason = "they may have been waiting for a failed rank"
    return f"killed the remaining ranks after a grace period of {grace:g} s; {reason}"
