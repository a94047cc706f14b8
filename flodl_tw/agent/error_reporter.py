"""Finds the error of each rank, and reports it once: before the rank exits, if possible, because peers exit sooner."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, cast

from twisted.internet.interfaces import IReactorFromThreads, IReactorTime

from flodl_tw.agent.gpu.status import GpuUsage, query_usage
from flodl_tw.agent.workers.log_files import ErrorFiles
from flodl_tw.agent.workers.processes import Child
from flodl_tw.agent.workers.tracebacks import TracebackWatcher
from flodl_tw.core.error_patterns import CHECKPOINT_ERROR, INVALID_DEVICE, OUT_OF_MEMORY, PEER_ERROR, TIMEOUT
from flodl_tw.core.wire.rank_errors import (
    LOGGED,
    RankError,
    explain_aborted_communicator,
    parse_stderr_tail,
    sanitize_field,
    strip_location,
)
from flodl_tw.util.threads import defer_to_daemon_thread
from flodl_tw.util.timers import PendingCall, after

POLL_SECS: Final = 1.0
"""Interval between checks for exceptions that a program's own excepthook kept off stderr."""


@dataclass(slots=True)
class _Rank:
    number: int
    environ: Mapping[str, str]
    watcher: TracebackWatcher
    is_reported: bool = False
    is_exiting: bool = False


@dataclass(eq=False)
class ErrorReporter:
    """Reports the errors of one round. ``exiting`` receives a running rank whose main thread died of an exception."""

    clock: IReactorTime
    files: ErrorFiles
    environ: Mapping[str, str]
    send: Callable[[Child, RankError], None]
    exiting: Callable[[Child], None]

    def __post_init__(self) -> None:
        self._ranks: dict[Child, _Rank] = {}
        self._timer: PendingCall | None = None
        self._is_stopped = False
        self._usage: GpuUsage | None = None
        self._is_querying = False
        self._delayed: deque[Callable[[], None]] = deque()

    def add(self, child: Child, rank: int, environ: Mapping[str, str], *, has_probe: bool) -> None:
        watcher = TracebackWatcher(self.clock, partial(self._check, child))
        child.on_stderr = watcher.feed
        self._ranks[child] = _Rank(rank, environ, watcher)
        if has_probe and self._timer is None:
            self._timer = after(self.clock, POLL_SECS, self._poll)

    def list_quiet_ranks(self) -> list[int]:
        """Return the ranks that have shown no error."""
        ranks = self._ranks.values()
        return [rank.number for rank in ranks if not (rank.is_reported or rank.watcher.has_new_traceback)]

    def stop(self) -> None:
        """Stop watching, because the signal that stops the ranks can itself cause exceptions."""
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def flush(self, reason: str) -> None:
        """Report what is known when the round ends for ``reason``."""
        reason = strip_location(reason)
        has_lost_peer = PEER_ERROR.search(reason) and not TIMEOUT.search(reason) and not self._is_stopped
        for child, rank in self._ranks.items():
            rank.watcher.flush()
            self._check(child)
            # A rank that handles its exception can close its connections long before it exits.
            is_suspect = has_lost_peer and child.running and rank.watcher.has_new_traceback
            if is_suspect and (error := parse_stderr_tail(child.stderr_tail)) and error.line:
                self.report(child, replace(error, type=sanitize_field("type", LOGGED + error.type)))
        self.release()

    def report(self, child: Child, error: RankError) -> None:
        rank = self._ranks[child]
        if rank.is_reported:
            return
        rank.is_reported = True
        if not error.type.startswith(LOGGED):
            error = explain_aborted_communicator(error, child.stderr_tail)
        if _needs_gpu_hint(error) and self._usage is None and not self._is_stopped:
            self._usage, self._is_querying = GpuUsage(), True
            reactor = cast(IReactorFromThreads, self.clock)
            defer_to_daemon_thread(reactor, "gpus", partial(query_usage, self.environ)).addBoth(self._set_usage)
        self.call_in_order(partial(self._send, child, error))

    def call_in_order(self, call: Callable[[], None]) -> None:
        """Call now, or after the reports that are waiting for nvidia-smi."""
        if self._is_querying:
            self._delayed.append(call)
        else:
            call()

    def release(self) -> None:
        """Stop waiting for nvidia-smi."""
        self._is_querying = False
        while self._delayed:
            self._delayed.popleft()()

    def _set_usage(self, result: object) -> None:
        if isinstance(result, GpuUsage):
            self._usage = result
        self.release()

    def _send(self, child: Child, error: RankError) -> None:
        if self._usage is not None and _needs_gpu_hint(error):
            error = error.with_remark(self._usage.explain(error.text, self._ranks[child].environ, child.session))
        self.send(child, error)

    def _poll(self) -> None:
        self._timer = after(self.clock, POLL_SECS, self._poll)
        for child in self._ranks:
            self._check(child)

    def _check(self, child: Child) -> None:
        rank = self._ranks[child]
        if self._is_stopped or rank.is_exiting or not child.running:
            return
        if error := self.files.read_traceback(rank.number):
            rank.is_exiting = True
            self.report(child, error)
            self.exiting(child)
        elif rank.watcher.is_uncaught and not rank.is_reported:
            error = self.files.read(rank.number) or parse_stderr_tail(child.stderr_tail)
            # Only the traceback file identifies the ranks on which a checkpoint failed.
            if error is not None and error.line and error.type != CHECKPOINT_ERROR:
                self.report(child, error)


def _needs_gpu_hint(error: RankError) -> bool:
    text = strip_location(error.text)
    return bool(OUT_OF_MEMORY.search(text) or INVALID_DEVICE.search(text))
