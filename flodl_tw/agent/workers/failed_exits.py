"""Detects interpreters that have failed, but that the kernel cannot end, as with a wedged driver or a dead mount.

A parent learns of an exit only when the last thread has gone, but /proc shows the status as soon as the exit begins.
Nothing here ends a process. The controller's hang timeouts do, once the rank is reported as unresponsive.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from signal import SIGSTOP, SIGTSTP, SIGTTIN, SIGTTOU
from typing import Final

from flodl_tw.agent.workers.guardian import read_proc_stat
from flodl_tw.agent.workers.probe_link import ProbeLink
from flodl_tw.agent.workers.processes import KILL_WAIT_SECS, Child, Children
from flodl_tw.core.diagnosis.counters import MIN_SILENT_SECS
from flodl_tw.core.formatting import format_duration
from flodl_tw.core.wire.progress import ACTIVE, UNKNOWN, WAITING, RankSample

_SUSPENDING_SIGNALS: Final = (SIGSTOP, SIGTSTP, SIGTTIN, SIGTTOU)
_TRACED_OR_DUMPING: Final = re.compile(rb"^(?:TracerPid|CoreDumping):\s*[1-9]", re.MULTILINE)


def read_proc_status(pid: int) -> bytes:
    return Path(f"/proc/{pid}/status").read_bytes()


def is_in_failed_exit(pid: int) -> bool:
    """Return whether a process is exiting with a failed status, and waits only for the kernel.

    Raise OSError if /proc cannot be read, or IndexError if it has no field for the status.
    """
    fields = read_proc_stat(pid)
    state = fields[0]
    thread_count = int(fields[17])
    status = int(fields[49])

    # A stopped process shows its signal as the status, even if its main thread is frozen or has exited.
    is_stopped = state in (b"T", b"t") or status in _SUSPENDING_SIGNALS
    awaits_parent = state == b"Z" and thread_count <= 1
    if status == 0 or is_stopped or awaits_parent:
        return False
    return _TRACED_OR_DUMPING.search(read_proc_status(pid)) is None


@dataclass(eq=False, slots=True)
class _Interpreter:
    rank: int
    child: Child
    probe: ProbeLink
    failed_at: float | None = None
    failed_secs: int = 0
    has_warned: bool = False
    has_lost_peer: bool = False


class FailedExitWatcher:
    """Watches the interpreters of one round, and warns of any whose failed exit lasts longer than a stop may take.

    A rank is *stuck* only if that is its own process. A wrapper script decides for itself whether the rank has failed.
    """

    def __init__(self, children: Children, world_size: int) -> None:
        self.warn: Callable[[str], None] = lambda line: None
        self.has_lost_peer: Callable[[Child], bool] = lambda child: False
        """Returns whether a rank failed only because a peer disconnected or a collective timed out."""
        self._children = children
        self._world_size = world_size
        self._interpreters: dict[int, _Interpreter] = {}
        """The interpreters that may still exist, by PID."""
        self._stuck: dict[int, _Interpreter] = {}
        """The interpreters of the stuck ranks, by rank."""

    def add(self, rank: int, child: Child, probe: ProbeLink) -> None:
        self._interpreters[probe.pid] = _Interpreter(rank, child, probe)

    def is_stuck(self, rank: int) -> bool:
        return rank in self._stuck

    def update(self, now: float) -> None:
        self._stuck = {}
        for interpreter in list(self._interpreters.values()):
            if self._check_failure(interpreter):
                self._time_exit(interpreter, now)
            else:
                interpreter.failed_at = None

    def revise(self, rank: int, sample: RankSample) -> RankSample:
        """Return the sample to report. A stuck rank must not count as finished, which turns the timeouts off."""
        interpreter = self._stuck.get(rank)
        # The timeouts already apply to a rank that died while it waited for its GPU, and it must not become a suspect.
        if interpreter is None or sample.probe == WAITING:
            return sample

        counters = interpreter.probe.counters
        other_ranks = self._world_size - len(self._stuck)
        # One monitored rank makes the controller expect a process group in every other, and blame any that has none.
        can_be_monitored = bool(counters) or not other_ranks

        if interpreter.has_lost_peer:
            # The cause is elsewhere. Its counts show which peer lags, and its time in the kernel is no evidence.
            return sample._replace(probe=WAITING if can_be_monitored else UNKNOWN, counters=counters, state_secs=0)

        stage = ACTIVE if can_be_monitored else UNKNOWN
        sample = sample._replace(probe=stage, counters=counters, silent_secs=interpreter.failed_secs)
        if other_ranks > 1:
            # A healthy peer can lag behind another, as when it waits for this rank's file. That is stronger evidence
            # than silence, but weaker than being blocked in the kernel, which /proc shows only for the main thread.
            return sample._replace(state="D", state_secs=interpreter.failed_secs)
        return sample

    def _check_failure(self, interpreter: _Interpreter) -> bool:
        """Return whether the interpreter is in a failed exit. Forget it if it has gone, as its PID can be reused."""
        probe = interpreter.probe
        # The status can be that of the main thread alone, so a probe that replies shows that the program still runs.
        is_responsive = probe.is_open and probe.unanswered_polls < MIN_SILENT_SECS
        if is_responsive or not interpreter.child.running:
            return False

        try:
            return is_in_failed_exit(probe.pid)
        except FileNotFoundError:
            del self._interpreters[probe.pid]
            return False
        except (OSError, IndexError):
            return False

    def _time_exit(self, interpreter: _Interpreter, now: float) -> None:
        if interpreter.failed_at is None:
            interpreter.failed_at = now
        interpreter.failed_secs = round(now - interpreter.failed_at)
        if interpreter.failed_secs < self._children.grace + KILL_WAIT_SECS:
            return

        rank = interpreter.rank
        pid = interpreter.probe.pid
        is_own_process = pid == interpreter.child.session
        if is_own_process:
            self._stuck[rank] = interpreter

        if not interpreter.has_warned:
            interpreter.has_warned = True
            interpreter.has_lost_peer = is_own_process and self.has_lost_peer(interpreter.child)
            subject = f"rank {rank} (PID {pid})" if is_own_process else f"process {pid} of rank {rank}"
            problem = f"{subject} failed {format_duration(interpreter.failed_secs)} ago, but is still exiting"
            self.warn(f"{problem}; check this host's GPUs and mounts")
