"""Asks Slurm about the current job, and requeues or cancels it. Every call blocks."""

from __future__ import annotations

import math
import re
import subprocess
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, TypeVar

ATTEMPTS: Final = 4
RETRY_SECS: Final = 5
_RUNNING_STATES: Final = ("RUNNING", "SIGNALING", "RESIZING")
_FORMAT: Final = "State:|,NumNodes:|,PreemptTime:|,TimeLimit:|,TimeLeft:|,NodeList:"
_DURATION: Final = re.compile(r"(?:([0-9]+)-)?(?:([0-9]+):)?([0-9]+):([0-9]+)")
_USER_DEFAULTS: Final = ("SQUEUE_", "SCANCEL_", "SCONTROL_", "SLURM_TIME_FORMAT", "SLURM_CLUSTERS")
"""The prefixes of the variables that could hide the job, or change the output."""

Result = TypeVar("Result")


class SlurmError(Exception):
    """A command has failed. The message is its own."""


@dataclass(frozen=True, slots=True)
class JobState:
    is_running: bool
    nodes: int
    is_preempted: bool = False
    limit_secs: float = math.inf
    left_secs: float = math.inf
    node_list: str = ""

    @classmethod
    def parse(cls, line: str) -> JobState:
        """Read the output of ``squeue``, or raise ValueError."""
        state, nodes, preempted_at, limit, left, node_list = line.strip().split("|")
        return cls(
            is_running=state in _RUNNING_STATES,
            nodes=int(nodes),
            is_preempted=preempted_at[:1].isdigit(),
            limit_secs=_parse_duration(limit),
            # This is how squeue shows a job that is past its limit.
            left_secs=0 if left == "INVALID" else _parse_duration(left),
            node_list=node_list,
        )


def _parse_duration(text: str) -> float:
    match = _DURATION.fullmatch(text)
    if match is None:
        return math.inf
    days, hours, minutes, secs = map(int, match.groups("0"))
    return ((days * 24 + hours) * 60 + minutes) * 60 + secs


class SlurmJob:
    def __init__(self, environ: Mapping[str, str], sleep: Callable[[float], object] = time.sleep) -> None:
        # In a job array, a plain job ID can refer to every task.
        task = environ.get("SLURM_ARRAY_TASK_ID")
        self.name = f"{environ['SLURM_ARRAY_JOB_ID']}_{task}" if task else environ["SLURM_JOB_ID"]
        self._partition = environ.get("SLURM_JOB_PARTITION", "")
        self._environ = {name: text for name, text in environ.items() if not name.startswith(_USER_DEFAULTS)}
        self._sleep = sleep

    def read(self, attempts: int = ATTEMPTS) -> JobState | None:
        """Return the job's state, or None if Slurm does not answer."""
        options = ("--noheader", f"--jobs={self.name}", "--states=all", f"--Format={_FORMAT}")
        try:
            return JobState.parse(self._query("squeue", *options, attempts=attempts))
        except ValueError:
            return None

    def lacks_node(self, state: JobState, node: str) -> bool:
        names = self._query("scontrol", "show", "hostnames", state.node_list).split()
        return bool(names) and node not in names

    def has_step_ended(self, step: str) -> bool:
        """Return whether Slurm lists the job's steps without ``step``, which is ``JOB.STEP``."""
        # squeue would fetch the steps of the whole cluster, even with --jobs.
        listing = self._query("scontrol", "show", "step", self.name, attempts=1)
        numbers = re.findall(r"\bStepId=[^\s.]+\.(\S+)", listing)
        return bool(numbers) and step.partition(".")[2] not in numbers

    def has_grace_time(self) -> bool:
        return "GraceTime=0" not in self._query("scontrol", "show", "partition", self._partition, attempts=1)

    def has_extra_run(self) -> bool:
        """Return whether this release may start a job once more at its end, if it was preempted with GraceTime."""
        config = self._query("scontrol", "show", "config", attempts=1)
        match = re.search(r"SLURM_VERSION *= ([0-9]+)\.([0-9]+)\.([0-9]+)", config)
        return match is None or (24, 5, 0) <= tuple(map(int, match.groups())) < (26, 5, 5)

    def requeue(self) -> bool:
        """Requeue the job, or raise SlurmError. Return False if it has already ended."""
        return self._retry(self._requeue_if_running, ATTEMPTS)

    def _requeue_if_running(self) -> bool:
        state = self.read(attempts=1)
        if state is None:
            raise SlurmError("squeue does not answer")
        # scontrol would also requeue a job that the user has cancelled since the last attempt.
        if state.is_running:
            self._run("scontrol", "requeue", self.name)
        return state.is_running

    def cancel(self) -> None:
        self._query("scancel", self.name)

    def _query(self, *argv: str, attempts: int = ATTEMPTS) -> str:
        """Return a command's output, which is empty if it keeps failing."""
        try:
            return self._retry(lambda: self._run(*argv), attempts)
        except SlurmError:
            return ""

    def _retry(self, call: Callable[[], Result], attempts: int) -> Result:
        """Repeat a call that fails, because slurmctld may be too busy to answer."""
        for _ in range(attempts - 1):
            try:
                return call()
            except SlurmError:
                self._sleep(RETRY_SECS)
        return call()

    def _run(self, *argv: str) -> str:
        try:
            # In a session of its own, the command does not get the signals of the batch script.
            done = subprocess.run(  # noqa: S603
                argv,
                check=False,
                env=self._environ,
                capture_output=True,
                text=True,
                errors="replace",
                start_new_session=True,
            )
        except OSError as error:
            raise SlurmError(f"cannot run {argv[0]}: {error.strerror}") from None
        if done.returncode:
            raise SlurmError(done.stderr.strip() or f"{argv[0]} exited with {done.returncode}")
        return done.stdout
