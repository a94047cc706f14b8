"""Finds the ranks that die during a planned stop, when they may be saving a checkpoint.

A planned stop is a signal, ``abort``, ``restart``, a preemption or growth. The warning about such a rank changes
neither the result, nor the exit status, nor the number of restarts.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from signal import SIGABRT, SIGBUS, SIGFPE, SIGILL, SIGINT, SIGKILL, SIGSEGV, SIGTERM
from typing import Final

from flodl_tw.agent.outcome import SIGNAL_BASE, signal_name
from flodl_tw.agent.workers.log_files import ErrorFiles, Uncaught
from flodl_tw.agent.workers.processes import Child
from flodl_tw.agent.workers.tracebacks import RECENT_SECS
from flodl_tw.core.diagnosis.exit_record import ExitRecord
from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.diagnosis.stderr import locate_last_fault, parse_stderr_tail
from flodl_tw.core.diagnosis.stderr_tail import FAULT
from flodl_tw.core.diagnosis.stop_errors import is_caused_by_stop, is_local_fault
from flodl_tw.core.wire.rank_errors import CRASH, RankError, sanitize_frame

_CRASH_SIGNALS: Final = (SIGSEGV, SIGBUS, SIGFPE, SIGILL, SIGABRT)
_FAULT: Final = re.compile(FAULT.encode())
_PYTHON_THREAD: Final = re.compile(rb"(Current thread|Stack) .*most recent call first\):\s+File ")


@dataclass(slots=True)
class _Rank:
    number: int
    trainer: int
    """The PID of the process that trains, which may run under a wrapper."""
    earlier_uncaught: Uncaught | None
    earlier_lines: frozenset[bytes]
    code: int = 0


@dataclass(eq=False)
class StopWatcher:
    """Calls ``failed`` at most once for each watched rank, with its number and its error."""

    files: ErrorFiles
    describe_sigkill: Callable[[], str]
    failed: Callable[[int, RankError], None]

    def __post_init__(self) -> None:
        self._ranks: dict[Child, _Rank] = {}
        self._has_shared_error = False
        self._early: list[tuple[float, Child, int, RankError]] = []
        self.has_failure = False

    def watch(self, child: Child, rank: int, trainer: int) -> None:
        """Watch a rank that is about to receive the stop signal. Its errors so far do not count."""
        lines = frozenset(child.stderr_tail.splitlines())
        self._ranks[child] = _Rank(rank, trainer, self.files.read_traceback(rank), lines)

    def record_early_error(self, child: Child, rank: int, error: RankError, now: float) -> None:
        """Keep an error from before the stop. A rank can learn of a stop from its peers, before its agent does."""
        is_fatal = classify(error).isdisjoint((Symptom.LOGGED, Symptom.EXITED))
        if is_fatal or is_local_fault(error):
            self._early.append((now, child, rank, error))

    def report_early_errors(self, now: float) -> None:
        for at, child, rank, error in self._early:
            if now - at < RECENT_SECS:
                self._report(child, rank, error)
        noticed = {child for _, child, _, _ in self._early}
        for child, watched in list(self._ranks.items()):
            # A rank that is still exiting may have raised so recently that the agent has yet to notice.
            uncaught = watched.earlier_uncaught
            if uncaught is not None and child not in noticed and uncaught.pid in (child.session, watched.trainer):
                self._report(child, watched.number, uncaught.error)

    def handle_exit(self, child: Child, code: int, *, is_killed: bool) -> None:
        """Examine a rank that has exited. ``is_killed`` means that the agent or its guardian has killed it."""
        if child in self._ranks:
            self._ranks[child].code = 0 if is_killed else code
            self._check(child)

    def finish(self) -> None:
        """Examine the wrapped programs, which may have been saving after their wrapper died of the signal."""
        for child, rank in list(self._ranks.items()):
            if _is_wrapped(child, rank):
                self._check(child)

    def _check(self, child: Child) -> None:
        rank = self._ranks[child]
        error = self._find_error(child, rank)
        if error is not None:
            self._report(child, rank.number, error)

    def _report(self, child: Child, rank: int, error: RankError) -> None:
        if is_caused_by_stop(error, child.stderr_tail):
            return
        self._ranks.pop(child, None)
        self.has_failure = True
        is_shared = Symptom.CHECKPOINT in classify(error)
        if not (is_shared and self._has_shared_error):
            self.failed(rank, error)
        self._has_shared_error |= is_shared

    def _find_error(self, child: Child, rank: _Rank) -> RankError | None:
        uncaught = self.files.read_traceback(rank.number)
        if uncaught is not None and _is_trainer(uncaught.pid, child, rank):
            return None if uncaught == rank.earlier_uncaught else uncaught.error
        if rank.code == -SIGKILL:
            return RankError("killed externally", self.describe_sigkill())
        record = self.files.read_exit(rank.number, rank.trainer)
        if record is not None and _is_trainer(record.pid, child, rank):
            return _find_handled(record)
        if rank.code == SIGNAL_BASE + SIGKILL:
            return RankError("killed externally", self.describe_sigkill())
        stderr = _drop_earlier_lines(child.stderr_tail, rank.earlier_lines)
        number = -rank.code if rank.code < 0 else rank.code - SIGNAL_BASE
        if number in _CRASH_SIGNALS:
            return _find_crash(stderr, signal_name(number), is_abort=number == SIGABRT)
        if _is_wrapped(child, rank) and (fault := _FAULT.search(stderr)):
            return _find_crash(stderr, fault[1].decode(), is_abort=fault[1] == b"Aborted")
        return _find_printed(stderr, rank.code)


def _is_wrapped(child: Child, rank: _Rank) -> bool:
    return child.is_shell or rank.trainer != child.session


def _is_trainer(pid: int, child: Child, rank: _Rank) -> bool:
    is_unknown = child.is_shell and rank.trainer == child.session
    return is_unknown or pid in (child.session, rank.trainer)


def _drop_earlier_lines(stderr: bytes, earlier: frozenset[bytes]) -> bytes:
    """Return the output since the stop. The tail's first line may have lost its beginning meanwhile."""
    lines = stderr.splitlines()
    start = int(bool(lines) and any(line.endswith(lines[0]) for line in earlier))
    while start < len(lines) and lines[start] in earlier:
        start += 1
    return b"\n".join([*lines[start:], b""])


def _find_handled(record: ExitRecord) -> RankError | None:
    """Return the exception for which the program called ``sys.exit``. An exit code alone proves nothing."""
    if record.error is not None and is_local_fault(record.error):
        return record.error
    # A signal handler can interrupt an unrelated except block.
    return None if record.code - SIGNAL_BASE in (SIGINT, SIGTERM) else record.handled


def _find_crash(stderr: bytes, name: str, *, is_abort: bool) -> RankError | None:
    printed = parse_stderr_tail(stderr, has_crashed=True)
    if printed is not None and is_local_fault(printed):
        return printed
    location = locate_last_fault(stderr)
    is_shutting_down = bool(_FAULT.search(stderr)) and not location.frame
    # The threads of Gloo and NCCL abort a rank whose peer has left.
    is_library_abort = is_abort and not _PYTHON_THREAD.search(stderr)
    if is_shutting_down or is_library_abort:
        return None
    if is_abort and printed is not None and Symptom.NO_EXCEPTION not in classify(printed):
        return printed
    return RankError(CRASH, name, sanitize_frame(location.frame), location.path)


def _find_printed(stderr: bytes, code: int) -> RankError | None:
    """Return the error of a rank that left no record, because it lacks the probe or is not a Python program."""
    printed = parse_stderr_tail(stderr) if code > 0 else None
    if printed is None:
        return None
    is_uncaught = code == 1 and bool(printed.frame)
    return printed if is_uncaught or is_local_fault(printed) else None
