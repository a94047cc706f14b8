"""Decides how a batch job ends. A false success is the worst outcome, and a rerun of a finished job the next.

A run that is done completes the job if every host has reported that its background saves ran to their end. An outage
can prevent that report. The job then completes only if ``srun`` has succeeded, the job has all its nodes, and
``--srun`` is unused. Otherwise, it is requeued if it has lost a node, and fails if it has not.

Under ``task/cgroup``, ``srun`` fails after any OOM kill. That fails the job only if the kill was in the last round.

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
    """The facts about the training's step after it has ended."""

    training: Training | None
    """None if the controller's launcher has sent no result."""
    srun_status: int | None
    """None if ``srun`` had to be killed."""
    signal_age: float | None = None
    """The seconds from the signal of the time limit until the result's arrival, or None without that signal."""
    precedes_preemption: bool = False
    """Whether Slurm had not preempted the job when the result arrived."""
    is_wrapped: bool = False
    """Whether ``--srun`` may have put a program before the launchers."""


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

_FINAL_RESULTS = (DONE, ABORTED)
"""A stop that follows one of these changes nothing. A failure may be that stop's own effect."""


def decide(ending: Ending, state: JobState | None, nodes: int) -> Verdict:
    """Return the verdict for a job that started on ``nodes`` nodes. ``state`` is None if Slurm does not answer."""
    training = ending.training
    is_final = training is not None and training.result in _FINAL_RESULTS
    # A program that was told to stop may exit with 0 after it has only saved.
    if state is not None and state.is_preempted and not (is_final and ending.precedes_preemption):
        return PREEMPTED
    if is_cut_short(training, ending.signal_age):
        return OUT_OF_TIME

    if training is None and ending.srun_status == 0:
        return NO_RESULT
    if training is not None and training.result == DONE:
        return _judge_done(training, ending, state, nodes)
    return _judge_failure(training, state, nodes)


def is_cut_short(training: Training | None, signal_age: float | None) -> bool:
    """Return whether the signal of the time limit may have ended the training."""
    if signal_age is None:
        return False
    return training is None or training.result not in _FINAL_RESULTS or signal_age >= training.age


def _judge_done(training: Training, ending: Ending, state: JobState | None, nodes: int) -> Verdict:
    """Judge a run that is done. ``srun`` also fails for a dead node or an OOM kill that the training has survived."""
    # A wrapper can hide a launcher's status, and Slurm 22.05 ignores the task of a dead node.
    srun_covers_launchers = not ending.is_wrapped and state is not None and state.nodes >= nodes
    if ending.srun_status == 0 and (srun_covers_launchers or training.unsettled_host is None):
        return Verdict(Action.COMPLETE)

    if training.oom_host is not None:
        problem = f"the kernel killed a process on host {training.oom_host!r} for lack of memory"
        return Verdict(Action.FAIL, f"{problem}, although the ranks exited with 0; request more memory, or use less")
    if training.unsettled_host is None:
        return UNCONFIRMED if state is None else Verdict(Action.COMPLETE)

    if state is not None and state.is_running and state.nodes < nodes:
        return LOST_NODE
    problem = f"a process that the ranks left on host {training.unsettled_host!r} may have been cut off"
    return Verdict(Action.FAIL, f"{problem}; check that the last save is complete")


def _judge_failure(training: Training | None, state: JobState | None, nodes: int) -> Verdict:
    is_requested = training is not None and training.result in (ABORTED, INTERRUPTED)
    if is_requested or state is None or not state.is_running:
        return Verdict(Action.FAIL)
    if state.nodes < nodes:
        return LOST_NODE
    # A node that has left may be shutting down.
    may_lose_node = training is not None and training.has_lost_host
    return Verdict(Action.AWAIT_REMOVAL if may_lose_node else Action.FAIL)
