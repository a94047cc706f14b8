"""Reads every source when a round begins, and again when the controller asks what has changed.

The controller asks after a stall or a failure, but not after a lost or preempted host, or a planned restart. A source
that does not answer in time is left out, so that a hung ``nvidia-smi`` or a dead mount blocks nothing.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, Protocol, TypeVar

from twisted.internet.defer import Deferred, DeferredLock, gatherResults, succeed

from flodl_tw.agent.evidence.disks import MAX_REPORTED, Disks
from flodl_tw.agent.evidence.gpu_changes import (
    BROKEN,
    GPU_EVENTS,
    GpuComparison,
    describe_bad_gpu,
    describe_lasting_fault,
    list_cuda_failures,
)
from flodl_tw.agent.evidence.gpus import Gpus, GpuStates
from flodl_tw.agent.evidence.infiniband import InfiniBand
from flodl_tw.agent.evidence.job import LocalJob
from flodl_tw.agent.evidence.kernel_log import KernelLog
from flodl_tw.agent.evidence.links import Links
from flodl_tw.agent.evidence.memory import Memory, count_kills
from flodl_tw.agent.gpu.status import RECOVERY_TIMEOUT_SECS
from flodl_tw.core.diagnosis.signatures import classify
from flodl_tw.core.wire.host_changes import COLLECT_SECS, COUNTED, Change, ChangeKind, HostChanges
from flodl_tw.core.wire.requests import Request
from flodl_tw.util.one_shot import OneShot
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.threads import defer_to_daemon_thread

GPUS: Final = "nvidia-smi"
KERNEL_LOG: Final = "kernel log"
MEMORY: Final = "memory"
INFINIBAND: Final = "InfiniBand"
PORT_CHECK_REPORTS: Final = 5
"""The number of seconds with progress between two checks of the InfiniBand ports."""
Result = TypeVar("Result")
Found_co = TypeVar("Found_co", covariant=True)


class Source(Protocol[Found_co]):
    """Both methods block, and may raise any exception. Each source has its own type of baseline."""

    def read(self, job: LocalJob) -> Any:
        """Return the baseline."""

    def find_changes(self, before: Any, job: LocalJob) -> Iterable[Found_co]:
        """Compare the host with the baseline, which is None if it could not be read."""


class _Reader:
    """Runs the calls of one source in order, so that a source that hangs holds only one thread.

    Its Deferreds never fail. An exception is their result instead, because one unread source must not lose the others.
    """

    def __init__(self, reactor: IReactor) -> None:
        self._reactor = reactor
        self._lock = DeferredLock()
        self._started_at = 0.0

    def call(self, work: Callable[[], Result], secs: float) -> Deferred[Result | Exception]:
        """Return the result or the exception. It is a TimeoutError if this call or an earlier one exceeds ``secs``."""
        return self.submit(work, secs).addTimeout(secs, self._reactor, lambda result, secs: TimeoutError())

    def submit(self, work: Callable[[], Result], secs: float) -> Deferred[Result | Exception]:
        """Queue a call without a timer. It is dropped if it cannot start within ``secs``."""
        if self._lock.locked and self._reactor.seconds() - self._started_at >= secs:
            return succeed(TimeoutError())
        # Cancelling the caller's Deferred must not release the lock while the thread runs.
        done: OneShot[Result | Exception] = OneShot()
        running = self._lock.run(self._start, work, self._reactor.seconds() + secs)
        running.addCallbacks(done.fire, lambda failure: done.fire(failure.value))
        return done.wait()

    def _start(self, work: Callable[[], Result], deadline: float) -> Deferred[Result | Exception]:
        self._started_at = self._reactor.seconds()
        if self._started_at >= deadline:
            return succeed(TimeoutError())
        return defer_to_daemon_thread(self._reactor, "evidence", work)


@dataclass(slots=True)
class _Round:
    describe_job: Callable[[], LocalJob]
    started_at: float
    baselines: dict[str, Any] = field(default_factory=dict)
    holders: dict[str, list[int]] = field(default_factory=dict)
    """The last processes that were seen on each GPU. The ranks may have exited since an earlier request."""
    gpu_fault: str | None = None
    """A lasting fault that has been found in a GPU that the job uses."""
    is_fault_reported: bool = False
    are_gpus_suspect: bool = True
    """False if the latest request for changes has found the GPUs healthy, or is still waiting for the driver."""
    progress_count: int = 0


class Collector:
    """The evidence of one agent, across its rounds."""

    def __init__(self, reactor: IReactor, environ: Mapping[str, str]) -> None:
        self._gpus = Gpus(environ)
        self._disks = Disks()
        self._memory = Memory()
        self._log = KernelLog()
        self._reactor = reactor
        self._ports = InfiniBand()
        self._sources: dict[str, Source[Change]] = {
            MEMORY: self._memory,
            "disks": self._disks,
            "network links": Links(),
            INFINIBAND: self._ports,
        }
        self._readers = {name: _Reader(reactor) for name in (*self._sources, KERNEL_LOG, GPUS)}
        self._round: _Round

    def start_round(self, describe_job: Callable[[], LocalJob]) -> None:
        """Start reading the baselines. The methods that compare with them must not be called earlier."""
        self._round = _Round(describe_job, self._reactor.seconds())
        job = describe_job()
        baselines = self._round.baselines

        def read(name: str, source: Source[object] | Gpus) -> None:
            if baselines is self._round.baselines:
                baselines[name] = source.read(job)

        sources: dict[str, Source[object] | Gpus] = {**self._sources, KERNEL_LOG: self._log, GPUS: self._gpus}
        for name, source in sources.items():
            self._readers[name].submit(partial(read, name, source), RECOVERY_TIMEOUT_SECS)

    def record_progress(self) -> None:
        """Note that the ranks have issued a collective in the last second."""
        current = self._round
        current.progress_count += 1
        is_check_due = current.progress_count % PORT_CHECK_REPORTS == 0
        if is_check_due and (baseline := current.baselines.get(INFINIBAND)):
            self._readers[INFINIBAND].submit(partial(self._ports.find_unneeded, baseline), COLLECT_SECS)

    async def handle_request(self, request: Request) -> Mapping[str, object]:
        current = self._round
        # Only after a script error does the controller end a round before it has the reply.
        current.are_gpus_suspect = False
        changes = await self.collect()
        has_broken_gpu = any(change.kind in BROKEN for change in changes.changes)
        current.are_gpus_suspect = has_broken_gpu or GPUS in changes.unread
        current.is_fault_reported = current.gpu_fault is not None
        return changes.to_json()

    async def collect(self) -> HostChanges:
        """Return the changes since the round began, within ``COLLECT_SECS``."""
        round_secs = max(1, math.ceil(self._reactor.seconds() - self._round.started_at))
        others = [self._compare(name, source, COLLECT_SECS) for name, source in self._sources.items()]
        found = await self._collect_gpus_and_log(COLLECT_SECS)

        changes = list(found.changes)
        unread = list(found.unread)
        for name, result in zip(self._sources, await gatherResults(others), strict=True):
            if isinstance(result, Exception):
                unread.append(name)
            else:
                changes += result
        unread += [f"mount {path}" for path in self._disks.unread[:MAX_REPORTED]]
        return HostChanges(_merge(_limit_age(change, round_secs) for change in changes), tuple(unread))

    def suspects_gpus(self) -> bool:
        """Return whether a GPU fault may have ended the last round, so that a slow driver is worth waiting for."""
        job = self._round.describe_job()
        raised = [error for error in job.errors.values() if error.frame]
        # An error without symptoms is the script's own.
        has_script_error = any(not classify(error) for error in raised)
        return bool(list_cuda_failures(job)) or (self._round.are_gpus_suspect and not has_script_error)

    async def find_gpu_fault(self, secs: float = RECOVERY_TIMEOUT_SECS) -> str | None:
        """Describe a lasting fault of a GPU that the last round used. Ask the driver only if it is known to use one."""
        job = self._round.describe_job()
        if self._round.gpu_fault is None and (job.gpus.is_assigned or list_cuda_failures(job)):
            await self._collect_gpus_and_log(secs)
        fault = self._round.gpu_fault
        if fault and self._round.is_fault_reported:
            # The controller prints the fix with a fault that it has been told of.
            problem, _, _ = fault.partition("; ")
            return problem
        return fault

    async def find_bad_gpu(self, job: LocalJob) -> str | None:
        """Describe a fault of a GPU that the ranks will see."""
        now = await self._readers[GPUS].call(partial(self._gpus.read, job, lists_processes=True), RECOVERY_TIMEOUT_SECS)
        changes = () if isinstance(now, Exception) else GpuComparison(self._gpus, job, None, now, ()).list_changes()
        return next(filter(None, map(describe_bad_gpu, changes)), None)

    def count_oom_kills(self) -> int | None:
        """Return the number of OOM kills in this round, or None if it is unknown. These files never block."""
        try:
            return count_kills(self._round.baselines.get(MEMORY), self._memory.read(self._round.describe_job()))
        except (OSError, ValueError):
            return None

    def _compare(self, name: str, source: Source[Result], secs: float) -> Deferred[list[Result] | Exception]:
        baselines = self._round.baselines
        job = self._round.describe_job()
        return self._readers[name].call(lambda: list(source.find_changes(baselines.get(name), job)), secs)

    async def _collect_gpus_and_log(self, secs: float) -> HostChanges:
        current = self._round
        job = self._round.describe_job()
        reading = self._compare(KERNEL_LOG, self._log, secs)
        now = await self._readers[GPUS].call(
            partial(self._gpus.read, job, lists_processes=not job.gpus.is_assigned), secs
        )
        logged = await reading
        events = [] if isinstance(logged, Exception) else logged

        # A rank may have reported its error in the meantime.
        job = current.describe_job()
        states = GpuStates() if isinstance(now, Exception) else now
        current.holders = current.holders | states.pids
        states.pids = current.holders
        changes = list(GpuComparison(self._gpus, job, current.baselines.get(GPUS), states, events).list_changes())

        used = (change for change in changes if not change.may_be_unrelated)
        current.gpu_fault = next(filter(None, map(describe_lasting_fault, used)), current.gpu_fault)

        if isinstance(now, TimeoutError):
            is_used = job.gpus.is_assigned or bool(list_cuda_failures(job))
            changes.append(Change(ChangeKind.GPU_QUERY_TIMEOUT, may_be_unrelated=not is_used))
        changes += [
            Change(event.kind, event.subject, age_secs=event.age_secs)
            for event in events
            if event.kind not in GPU_EVENTS
        ]
        return HostChanges(tuple(changes), tuple(self._list_unread(job, now, logged)))

    def _list_unread(self, job: LocalJob, states: object, logged: object) -> Iterator[str]:
        """Yield the sources that failed. One that is missing counts only on a host with NVIDIA GPUs."""
        has_cuda_error = bool(list_cuda_failures(job)) and job.has_failed_in("CUDA") and job.gpus.visible != ()
        if isinstance(states, Exception) or (has_cuda_error and not self._gpus.known):
            yield GPUS
        has_gpus = bool(self._gpus.known) or has_cuda_error
        if isinstance(logged, Exception) and (has_gpus or not isinstance(logged, FileNotFoundError)):
            yield KERNEL_LOG


def _limit_age(change: Change, round_secs: int) -> Change:
    """Bound a change's age by the round's, because a counter has no time, and the kernel log's clock can drift."""
    if change.kind in COUNTED or (change.age_secs or 0) > round_secs:
        return replace(change, age_secs=round_secs)
    return change


def _merge(changes: Iterable[Change]) -> tuple[Change, ...]:
    """Drop repeated changes, and put first those that concern the job, because a reply's length is limited."""
    merged: dict[Change, Change] = {}
    for change in sorted(changes, key=lambda change: change.may_be_unrelated):
        key = replace(change, may_be_unrelated=False)
        first = merged.setdefault(key, change)
        if first.age_secs is not None and change.age_secs is not None:
            merged[key] = replace(first, age_secs=min(first.age_secs, change.age_secs))
    return tuple(merged.values())
