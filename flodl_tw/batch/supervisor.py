"""Waits for the training's step, stops it at a signal, and then ends or requeues the job.

The tests are in ``tests/unit/batch/test_supervisor.py``.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from signal import SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1
from typing import Final, Protocol, TypeVar

from twisted.internet import defer
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater

from flodl_tw.agent.outcome import SIGNAL_BASE, signal_name
from flodl_tw.batch.extra_run import ExtraRun
from flodl_tw.batch.result import Training
from flodl_tw.batch.slurm_job import JobState, SlurmError, SlurmJob
from flodl_tw.batch.verdict import OUT_OF_TIME, Action, Ending, Verdict, decide, is_cut_short
from flodl_tw.core.errors import TRANSIENT
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.status.notification import Notification, Occasion
from flodl_tw.core.status.report import ABORTED
from flodl_tw.util.one_shot import OneShot

SIGNALS: Final = (SIGUSR1, SIGTERM, SIGINT, SIGHUP, SIGQUIT)
"""SIGUSR1 announces the time limit. The others end the job."""
LEAD_SECS: Final = 180
"""The template asks for its signal this long before the time limit."""
MAX_BRIEF_SECS: Final = LEAD_SECS + 60
"""With such a limit, the signal comes as the job starts, because Slurm may send it a minute early."""
REQUEUE_SECS: Final = 30
"""Time for all attempts to requeue the job before its limit."""
ABORT_RETRY_SECS: Final = 2
STEP_POLL_SECS: Final = 20
FLUSH_SECS: Final = 10
"""Time for ``srun`` to print the last output of a step that has ended."""
REMOVAL_SECS: Final = 480
"""Time for Slurm to remove a node that has left. It notices that some time after SlurmdTimeout."""
REMOVAL_POLL_SECS: Final = 60
REQUEUE_SIGNAL_SECS: Final = 3
"""Time for the SIGTERM with which Slurm ends the processes of a requeued job."""

Result = TypeVar("Result")


class RunBlocking(Protocol):
    def __call__(self, work: Callable[[], Result], /) -> Deferred[Result]: ...


@dataclass(eq=False)
class Supervisor:
    clock: IReactorTime
    job: SlurmJob
    extra_run: ExtraRun
    nodes: int
    run_blocking: RunBlocking
    abort: Callable[[str], Awaitable[bool]]
    """Asks the controller to stop the run for a reason, and returns whether it has answered."""
    kill_srun: Callable[[], None]
    log: Callable[[str], None]
    is_wrapped: bool = False
    notify: Callable[[Notification], None] | None = None
    """Receives the last notification of this run of the job. The controller's launcher sends the earlier ones."""

    def __post_init__(self) -> None:
        self.stop_signal: int | None = None
        """The signal of which this process must die, once the ranks have saved."""
        self._training: Training | None = None
        self._reported_at = 0.0
        self._reported_state: Deferred[JobState | None] = defer.succeed(None)
        """The job's state when the result arrived."""
        self._signaled_at: float | None = None
        self._first_state: OneShot[JobState | None] = OneShot()
        self._stop_signaled: OneShot[None] = OneShot()
        self._stop_handler: Deferred[None] = defer.succeed(None)
        self._requeueing: Deferred[None] | None = None
        self._has_srun_exited = False
        self._has_killed_srun = False
        self._is_requeued = False
        self._verdict_lines: list[str] = []

    async def run(self, srun: Deferred[int]) -> int:
        """Return the job's exit status. ``srun`` fires with that of the launchers' step."""
        self.run_blocking(self.job.read).addCallback(self._first_state.fire)
        # Under cgroups, Slurm kills srun once this process has exited, which would cut off the output of a save.
        srun_status = await srun
        self._has_srun_exited = True

        if not self.stop_signal:
            status = await self._end(None if self._has_killed_srun else srun_status)
        await self._stop_handler
        if self.stop_signal:
            status = SIGNAL_BASE + self.stop_signal
        if self.notify is not None:
            await self._notify_end(self.notify, status)
        return status

    @property
    def _signal_age(self) -> float | None:
        return None if self._signaled_at is None else self._reported_at - self._signaled_at

    # While the step runs

    def handle_result(self, training: Training) -> None:
        if self._training is None:
            self._training = training
            self._reported_at = self.clock.seconds()
            self._reported_state = self.run_blocking(lambda: self.job.read(attempts=1))
            Deferred.fromCoroutine(self._watch_srun(training.step))

    async def _watch_srun(self, step: str) -> None:
        """Kill an ``srun`` that outlives its step. It never returns if it has missed a task's exit in an outage."""
        while not self._has_srun_exited:
            await deferLater(self.clock, STEP_POLL_SECS)
            # Other nodes may still be saving, so no time limit would do.
            if not self._has_srun_exited and await self.run_blocking(lambda: self.job.has_step_ended(step)):
                break

        await deferLater(self.clock, FLUSH_SECS)
        if not self._has_srun_exited:
            self._has_killed_srun = True
            self.kill_srun()

    def handle_signal(self, number: int) -> None:
        if number == SIGUSR1:
            Deferred.fromCoroutine(self._handle_time_limit())
        elif self.stop_signal is None:
            self.stop_signal = number
            self._stop_handler = Deferred.fromCoroutine(self._handle_stop(number))
            self._stop_signaled.fire(None)

    async def _handle_stop(self, number: int) -> None:
        state = await self.run_blocking(lambda: self.job.read(attempts=1))
        # Otherwise Slurm is ending the job, and has signaled the launchers too.
        if state is None or state.is_running:
            Deferred.fromCoroutine(self._stop_training(f"the batch script received {signal_name(number)}"))
        # Slurm also sends SIGTERM when a preemption's GraceTime expires.
        if state is not None and state.is_preempted and await self.run_blocking(self.job.has_grace_time):
            await self._expect_extra_run()

    async def _handle_time_limit(self) -> None:
        signaled_at = self.clock.seconds()
        if await self._is_brief():
            self.log(f"ignoring SIGUSR1: with a time limit of at most four minutes, job {self.job.name} keeps training")
            return
        if self._signaled_at is not None:
            return

        self._signaled_at = signaled_at
        Deferred.fromCoroutine(self._stop_training("job time limit reached"))
        state = await self.run_blocking(lambda: self.job.read(attempts=1))
        left_secs = signaled_at + LEAD_SECS - self.clock.seconds() if state is None else state.left_secs
        if left_secs == math.inf:
            return

        # Slurm does not requeue a job that reaches its limit. After this requeue, the ranks still have KillWait.
        await deferLater(self.clock, max(0, left_secs - REQUEUE_SECS))
        if not self.stop_signal and is_cut_short(self._training, self._signal_age):
            await self._requeue(OUT_OF_TIME)

    async def _is_brief(self) -> bool:
        """Return whether every run of this job would get its signal before it has trained."""
        state = await self._first_state.wait()
        if state is not None and state.limit_secs <= MAX_BRIEF_SECS:
            # An administrator may have raised the limit since.
            state = await self.run_blocking(self.job.read) or state
        return state is not None and state.limit_secs <= MAX_BRIEF_SECS

    async def _stop_training(self, reason: str) -> None:
        """Stop the ranks through the controller. A signal to the step would also reach their helper processes."""
        # The controller may not be listening yet.
        while not (self._training or self._has_srun_exited or await self.abort(reason)):
            await deferLater(self.clock, ABORT_RETRY_SECS)

    # After the step

    async def _end(self, srun_status: int | None) -> int:
        # A signal that has arrived takes effect only after this answer.
        await self._first_state.wait()
        state, verdict = await self._decide(srun_status)
        status = 0 if verdict.action is Action.COMPLETE else srun_status or self._get_failure_status()
        if self.stop_signal:
            return status

        if state is not None and state.is_preempted:
            await self._expect_extra_run()
        if verdict.action is Action.REQUEUE:
            await self._requeue(verdict)
            return status

        if verdict.reason:
            self._log_verdict(f"job {self.job.name} has failed, because {verdict.reason}")
        if state is not None and state.is_running and self.extra_run.is_expected:
            await self._prevent_extra_run(status)
        return status

    def _get_failure_status(self) -> int:
        return TRANSIENT if self._training is None else self._training.status or TRANSIENT

    async def _decide(self, srun_status: int | None) -> tuple[JobState | None, Verdict]:
        """Return the job's last state and its verdict, after any wait for Slurm to remove a node."""
        reported_state = await self._reported_state
        precedes_preemption = reported_state is not None and not reported_state.is_preempted
        deadline = self.clock.seconds() + REMOVAL_SECS
        has_waited = False
        while True:
            state = await self.run_blocking(self.job.read)
            ending = Ending(self._training, srun_status, self._signal_age, precedes_preemption, self.is_wrapped)
            verdict = decide(ending, state, self.nodes)
            if verdict.action is not Action.AWAIT_REMOVAL or self.stop_signal or self.clock.seconds() >= deadline:
                return state, verdict

            if not has_waited:
                has_waited = True
                self.log(f"waiting up to {REMOVAL_SECS} s for Slurm to remove the lost node")
            with suppress(defer.TimeoutError):
                await self._stop_signaled.wait().addTimeout(REMOVAL_POLL_SECS, self.clock)

    async def _requeue(self, verdict: Verdict) -> None:
        # The step can end while the requeue before the time limit is under way.
        if self._requeueing is None:
            self._requeueing = Deferred.fromCoroutine(self._request_requeue(verdict))
        await self._requeueing

    async def _request_requeue(self, verdict: Verdict) -> None:
        self._log_verdict(f"requeueing job {self.job.name}, because {verdict.reason}")
        try:
            self._is_requeued = await self.run_blocking(self.job.requeue)
        except SlurmError as error:
            self._log_verdict(f"cannot requeue job {self.job.name} ({error}); submit it again to resume")

        if self._is_requeued and self.notify is not None:
            await self._notify_requeue(self.notify, verdict)

    async def _expect_extra_run(self) -> None:
        if await self.run_blocking(self.job.has_extra_run):
            self.extra_run.expect()

    async def _prevent_extra_run(self, status: int) -> None:
        if self._training is not None and self._training.result == ABORTED:
            # A job that is cancelled has no extra run.
            self.extra_run.forget()
            await self.run_blocking(self.job.cancel)
        else:
            self.extra_run.record_end(status)

    # The last notification

    def _log_verdict(self, text: str) -> None:
        line = make_printable(text)
        self._verdict_lines.append(line)
        self.log(line)

    async def _notify_requeue(self, notify: Callable[[Notification], None], verdict: Verdict) -> None:
        # Slurm's signal would also kill the command.
        with suppress(defer.TimeoutError):
            await self._stop_signaled.wait().addTimeout(REQUEUE_SIGNAL_SECS, self.clock)

        training = self._training or Training("")
        # At the time limit, the rest of the summary describes only the abort that this process has requested.
        summary = training.stop_problems if verdict is OUT_OF_TIME else training.summary
        notify(self._create_notification(Occasion.RESTART, summary.splitlines()))

    async def _notify_end(self, notify: Callable[[Notification], None], status: int) -> None:
        # Slurm's signal can end the step before its answer to the requeue arrives.
        if self._requeueing is not None:
            await self._requeueing
        if self._is_requeued:
            return

        if self._training is None:
            summary = [f"job {self.job.name} has ended with status {status} and no result; see its output"]
        else:
            summary = self._training.summary.splitlines()
        notify(self._create_notification(Occasion.END, summary))

    def _create_notification(self, occasion: Occasion, summary: list[str]) -> Notification:
        # Slurm's name for the job also works in --job.
        job_id = self.job.name if self._training is None else self._training.job_id
        return Notification(occasion, (*summary, *self._verdict_lines), job_id)
