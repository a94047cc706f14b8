"""Detects interpreters that have failed, but that the kernel cannot end, as with a wedged driver or a dead mount.

A parent learns of an exit only when the last thread has gone, but /proc shows the status as soon as the exit begins.

The agent only warns. If it reported such a rank as unresponsive, the hang timeouts would apply, but the stall rules
ignore a silent rank's counts. They would blame a healthy peer that waits for its file, or clear a peer that hung first.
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


class FailedExitWatcher:
    """Watches the interpreters of one round, and warns once of any whose failed exit lasts longer than a stop may."""

    def __init__(self, children: Children) -> None:
        self.warn: Callable[[str], None] = lambda line: None
        self._children = children
        self._interpreters: dict[int, _Interpreter] = {}

    def add(self, rank: int, child: Child, probe: ProbeLink) -> None:
        self._interpreters[probe.pid] = _Interpreter(rank, child, probe)

    def update(self, now: float) -> None:
        for pid, interpreter in list(self._interpreters.items()):
            if not self._check_failure(interpreter):
                interpreter.failed_at = None
            elif interpreter.failed_at is None:
                interpreter.failed_at = now
            elif (secs := round(now - interpreter.failed_at)) >= self._children.grace + KILL_WAIT_SECS:
                del self._interpreters[pid]
                self.warn(_describe_exit(interpreter, secs))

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


def _describe_exit(interpreter: _Interpreter, secs: int) -> str:
    rank = interpreter.rank
    pid = interpreter.probe.pid
    problem = f"failed {format_duration(secs)} ago, but is still exiting; check this host's GPUs and mounts"
    if pid != interpreter.child.session:
        # A wrapper script may not need this process.
        return f"process {pid} of rank {rank} {problem}"
    return (
        f"rank {rank} (PID {pid}) {problem}. The job may wait for it. To end the job, run flodl-tw abort. "
        "Running flodl-tw restart removes this host if the process cannot be killed, which can fail the job"
    )
