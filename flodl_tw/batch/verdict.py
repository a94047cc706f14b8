"""Decides how a batch job ends. A false success is the worst outcome, and a rerun of a finished job the next.

The tests are in ``tests/unit/batch/test_verdict.py``.
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from flodl_tw.batch.result import Training
from flodl_tw.batch.slurm_job import JobState
from flodl_tw.core.status.report import ABORTED, DONE, INTERRUPTED


class Action(Enum):
    COMPLETE = auto()
    FAIL = auto()
    REQUEUE = auto()
    AWAIT_REMOVAL = auto()
    """Decide again soon. The job fails unless Slurm removes a node."""


@dataclass(frozen=True, slots=True)
class Verdict:
    action: Action
    reason: str = ""
    """Empty if the launchers' output already explains the action."""


@dataclass(frozen=True, slots=True)
class Ending:
    """What ``batch`` knows once the training's step is over."""

    training: Training | None
    """None if the controller's launcher has sent no result."""
    srun_status: int | None
    """None if ``srun`` had to be killed."""
    signaled_at: float | None = None
    """The Unix time of the signal that announced the time limit."""


OUT_OF_TIME = Verdict(Action.REQUEUE, "it has reached its time limit")
PREEMPTED = Verdict(Action.REQUEUE, "it was preempted")
LOST_NODE = Verdict(Action.REQUEUE, "it has lost a node")
NO_RESULT = Verdict(
    Action.FAIL,
    "no launcher has reported the training's result; a container needs this release of flodl-tw, and the environment "
    "and network of its node",
)
UNCONFIRMED = Verdict(
    Action.FAIL, "srun has failed, and squeue does not say whether the ranks finished or were preempted"
)


def decide(ending: Ending, state: JobState | None, nodes: int) -> Verdict:
    """Return the verdict for a job that started on ``nodes`` nodes. ``state`` is None if Slurm does not answer."""
    # A program that was told to stop may exit with 0 after it has only saved.
    if state is not None and state.is_preempted:
        return PREEMPTED
    if is_cut_short(ending.training, ending.signaled_at):
        return OUT_OF_TIME

    if ending.training is None and ending.srun_status == 0:
        return NO_RESULT
    if ending.training is not None and ending.training.result == DONE:
        return _judge_success(ending.training, ending.srun_status, state)
    return _judge_failure(ending.training, state, nodes)


def is_cut_short(training: Training | None, signaled_at: float | None) -> bool:
    """Return whether the signal of the time limit may have ended the training."""
    if signaled_at is None:
        return False
    if training is not None and training.result in (DONE, ABORTED):
        return signaled_at <= training.ended_at
    # The stop itself can cause a failure, so the time of one proves nothing.
    return True


def _judge_success(training: Training, srun_status: int | None, state: JobState | None) -> Verdict:
    if srun_status == 0:
        return Verdict(Action.COMPLETE)
    # srun also fails for a dead node, or for an OOM kill after which the ranks have restarted.
    if training.oom_host is not None:
        problem = f"the kernel killed a process on host {training.oom_host!r} for lack of memory"
        return Verdict(Action.FAIL, f"{problem}, although the ranks exited with 0; request more memory, or use less")
    return UNCONFIRMED if state is None else Verdict(Action.COMPLETE)


def _judge_failure(training: Training | None, state: JobState | None, nodes: int) -> Verdict:
    is_requested = training is not None and training.result in (ABORTED, INTERRUPTED)
    if is_requested or state is None or not state.is_running:
        return Verdict(Action.FAIL)
    if state.nodes < nodes:
        return LOST_NODE
    # A node that has left may be shutting down.
    may_lose_node = training is not None and training.has_lost_host
    return Verdict(Action.AWAIT_REMOVAL if may_lose_node else Action.FAIL)
