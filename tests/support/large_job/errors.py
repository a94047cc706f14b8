"""The exceptions that ranks raise. Like the real ones, many texts differ from rank to rank."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from flodl_tw.core.error_path import ErrorPath
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.rank_errors import RankError
from tests.support.frames import parse_path

TIMEOUT_SECS = 16
"""The process group's timeout, and ``--hang-timeout``. With a realistic one, progress reports would dominate."""
STEP_LINE = "train.py:88 in step: loss.backward()"
STEP_PATH = ErrorPath(
    callers=parse_path("train.py:104 in train: loss = step(model, batch)", "train.py:120 in main: train(args)")
)
GLOO_SOURCE = "../third_party/gloo/gloo/transport/tcp"

ErrorFactory = Callable[[int], RankError]
"""Returns the error of a global rank."""


def make_script_error(rank: int) -> RankError:
    return RankError(
        "ValueError", f"sample {7919 * rank} has no labels", StackFrame.parse("train.py:71 in load: check(batch)")
    )


def make_cuda_error(rank: int) -> RankError:
    return RankError("RuntimeError", "CUDA error: unspecified launch failure", StackFrame.parse(STEP_LINE), STEP_PATH)


def _format_peer_address(rank: int) -> str:
    return f"10.1.{rank // 2048}.{rank // 8 % 256}"


def _make_gloo_lost_peer(rank: int) -> RankError:
    peer = f"[{_format_peer_address(rank)}]:{20000 + rank % 40000}"
    return RankError(
        "RuntimeError",
        f"[{GLOO_SOURCE}/pair.cc:534] Connection closed by peer {peer}",
        StackFrame.parse(STEP_LINE),
        STEP_PATH,
    )


def _make_gloo_timeout(rank: int) -> RankError:
    text = f"Timed out waiting {TIMEOUT_SECS * 1000}ms for recv operation to complete"
    return RankError(
        "RuntimeError", f"[{GLOO_SOURCE}/unbound_buffer.cc:81] {text}", StackFrame.parse(STEP_LINE), STEP_PATH
    )


def _make_nccl_lost_peer(rank: int) -> RankError:
    text = (
        "NCCL error: remote process exited or there was a network error, NCCL version 2.21.5 ncclRemoteError: A call "
        "failed possibly due to a network error or a remote process exiting prematurely. Last error: socketProgress: "
        f"Connection closed by remote peer {_format_peer_address(rank)}<{20000 + rank % 40000}>"
    )
    return RankError("torch.distributed.DistBackendError", text, StackFrame.parse(STEP_LINE), STEP_PATH)


def _make_nccl_timeout(rank: int) -> RankError:
    text = (
        f"[Rank {rank}] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=61, OpType=ALLREDUCE, "
        f"NumelIn=1048576, NumelOut=1048576, Timeout(ms)={TIMEOUT_SECS * 1000}) "
        f"ran for {TIMEOUT_SECS * 1000 + rank % 97} milliseconds before timing out."
    )
    return RankError("torch.distributed.DistBackendError", text, StackFrame.parse(STEP_LINE), STEP_PATH)


class Backend(NamedTuple):
    """The errors of ranks whose collective fails because of another rank."""

    lost_peer: ErrorFactory
    timeout: ErrorFactory


GLOO = Backend(_make_gloo_lost_peer, _make_gloo_timeout)
NCCL = Backend(_make_nccl_lost_peer, _make_nccl_timeout)
