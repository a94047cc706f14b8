"""Decides what the changes in the hosts' hardware and kernels mean for a round.

To add a verdict, give its ``ChangeKind`` a row in ``VERDICTS``.

A downed link is only a note in these cases:

- A host has not replied. It may have lost power, which takes down both ends of a direct cable.
- The interface is one member of a bond.
- The interface went down in an earlier round, the backend no longer selects it, and no rank on its host fails to
  connect.
- The InfiniBand port went down in an earlier round. NCCL skips such a port when it starts.
- The job has trained without the port for two readings, five seconds apart, and no rank on its host fails to connect.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from signal import SIGKILL
from typing import Final, NamedTuple

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.diagnosis.failure_text import format_headline
from flodl_tw.core.diagnosis.root_cause import find_culprit, is_consequence
from flodl_tw.core.diagnosis.signatures import CONNECT_SYMPTOMS, Symptom
from flodl_tw.core.diagnosis.xid import CLEANUP, Severity, look_up_xid
from flodl_tw.core.formatting import format_count, format_duration, join_truncated
from flodl_tw.core.wire.host_changes import COUNTED, LIMIT_NOT_REACHED, PARENT_LIMIT, Change, ChangeKind

GPU: Final = "gpu"
LINK: Final = "link"
INFINIBAND: Final = "infiniband"
MEMORY: Final = "memory"
DISK: Final = "disk"
SOURCES: Final = (GPU, LINK, INFINIBAND, MEMORY, DISK)
MAX_FAULTS: Final = 16
MAX_NOTES: Final = 4
MAX_LISTED_HOSTS: Final = 3
SHARED_HINT: Final = "most hosts have this fault, so none is blamed"
NETWORK_SOURCES: Final = (LINK, INFINIBAND)
_FULL_DISK_KINDS: Final = (ChangeKind.DISK_FULL, ChangeKind.INODES_FULL)
_SCRIPT_SYMPTOMS: Final = {
    Symptom.EXITED,
    Symptom.LOGGED,
    Symptom.OUT_OF_MEMORY,
    Symptom.MISMATCH,
    Symptom.STORAGE_FAILED,
}


class Verdict(NamedTuple):
    """The meaning of one kind of change. ``problem`` can use the fields of the ``Change``."""

    source: str
    severity: Severity
    problem: str
    hint: str = ""


_RESET: Final = "reset the GPU"
_CABLE: Final = "check its cable and switch port"
_SPACE: Final = "free some space, or write elsewhere"
_UNUSED_DOUBT: Final = "it is not known whether the job uses it"
_CGROUP_DOUBT: Final = "this may count other jobs too"
VERDICTS: Final = {
    ChangeKind.XID: Verdict(GPU, Severity.NOTE, "GPU {subject} on {hosts} logged Xid {value} ({meaning})"),
    ChangeKind.GPU_LOST: Verdict(GPU, Severity.HOST_FAULT, "GPU {subject} on {hosts} is lost", "reboot the host"),
    ChangeKind.GPU_REBOOT: Verdict(GPU, Severity.HOST_FAULT, "GPU {subject} on {hosts} needs a reboot of the host"),
    ChangeKind.GPU_RESET: Verdict(GPU, Severity.HOST_FAULT, "GPU {subject} on {hosts} needs a reset", _RESET),
    ChangeKind.GPU_REMAP_FAILED: Verdict(
        GPU, Severity.HOST_FAULT, "GPU {subject} on {hosts} could not remap a bad memory row", "replace the GPU"
    ),
    ChangeKind.GPU_DRAIN: Verdict(
        GPU, Severity.NOTE, "GPU {subject} on {hosts} still works, but should be reset once it is idle"
    ),
    ChangeKind.GPU_ECC: Verdict(GPU, Severity.NOTE, "GPU {subject} on {hosts} has new uncorrected memory errors"),
    ChangeKind.GPU_SLOWDOWN: Verdict(
        GPU, Severity.NOTE, "GPU {subject} on {hosts} has lowered its clocks", "check its cooling and power"
    ),
    ChangeKind.GPU_QUERY_TIMEOUT: Verdict(GPU, Severity.NOTE, "nvidia-smi on {hosts} did not answer in time"),
    ChangeKind.LINK_DOWN: Verdict(LINK, Severity.HOST_FAULT, "interface {subject} on {hosts} went down", _CABLE),
    ChangeKind.LINK_FLAPPED: Verdict(LINK, Severity.NOTE, "interface {subject} on {hosts} went down and came back"),
    ChangeKind.PORT_DOWN: Verdict(
        INFINIBAND, Severity.HOST_FAULT, "InfiniBand port {subject} on {hosts} went down", _CABLE
    ),
    ChangeKind.PORT_FLAPPED: Verdict(
        INFINIBAND, Severity.NOTE, "InfiniBand port {subject} on {hosts} went down and came back"
    ),
    ChangeKind.OOM_KILL: Verdict(
        MEMORY, Severity.NOTE, "host memory ran out on {hosts}: the OOM killer ended {processes}{memory}", _CGROUP_DOUBT
    ),
    ChangeKind.DISK_FULL: Verdict(DISK, Severity.NOTE, "the file system {subject} on {hosts} is full", _SPACE),
    ChangeKind.INODES_FULL: Verdict(
        DISK, Severity.NOTE, "the file system {subject} on {hosts} is full: it has no free inodes", "delete some files"
    ),
    ChangeKind.NFS_TIMEOUT: Verdict(
        DISK, Severity.NOTE, "the NFS server {subject} stopped responding to {hosts}", _UNUSED_DOUBT
    ),
    ChangeKind.IO_ERROR: Verdict(
        DISK, Severity.NOTE, "the device {subject} on {hosts} logged an I/O error", _UNUSED_DOUBT
    ),
}
"""If a host has several faults, the first row names the cause."""
_MEMORY_LIMIT: Final = Verdict(
    MEMORY,
    Severity.NOTE,
    "the job reached its memory limit on {hosts}: the OOM killer ended {processes}{memory}",
    "raise the limit of its container or allocation, or use less memory",
)
_PARENT_MEMORY_LIMIT: Final = _MEMORY_LIMIT._replace(
    problem="the job's parent cgroup reached its memory limit on {hosts}: the OOM killer ended {processes}{memory}"
)
_UNKNOWN_MEMORY: Final = VERDICTS[ChangeKind.OOM_KILL]._replace(
    problem="the OOM killer ended {processes} on {hosts}{memory}"
)
FULL_MEMORY_SHARE: Final = 0.95
"""A cgroup whose peak is this close to its limit has reached it. The allocation that fails is not part of the peak."""
_XID_HINTS: Final = {
    Severity.HOST_FAULT: "the host is at fault; reset the GPU, or reboot the host",
    Severity.NOTE: "this does not show whether the host or the program is at fault",
    Severity.PROGRAM: "the program is usually at fault, not the host",
}
_SHARED_FIXES: Final = {
    _RESET: "reset the GPUs",
    _CABLE: "check what they share, such as a switch",
    _XID_HINTS[Severity.HOST_FAULT]: "reset the GPUs, or reboot the hosts",
}
_DOUBTS: Final = {MEMORY: "this counts other jobs too", DISK: "it was full before the job began"}
_OLD_DOUBT: Final = "this fault is older than the round"
_SILENT_DOUBT: Final = "a host that did not reply may be at the other end of its cable"


@dataclass(frozen=True, slots=True)
class HostFault:
    """A change that one or more hosts reported, and its meaning."""

    hosts: tuple[str, ...]
    change: Change
    verdict: Verdict
    is_shared: bool = False
    """Whether most hosts have a fault of this source."""
    uuids: tuple[str, ...] = ()
    """The UUID of each host's GPU, if known. Advice needs it, because the job's index may be another GPU's outside."""
    ages: tuple[int, ...] = field(default=(), compare=False)
    """The ``age_secs`` of each host that sent one."""

    @property
    def is_cause(self) -> bool:
        return self.verdict.severity is Severity.HOST_FAULT

    @property
    def problem(self) -> str:
        return self._format(self.verdict.problem)

    @property
    def hint(self) -> str:
        fix = self.verdict.hint
        identity = ""
        if len(self.uuids) == len(self.hosts) == 1 and fix == _RESET:
            fix = f"run nvidia-smi --gpu-reset -i {self.uuids[0]}"
        elif self.uuids:
            label = "the GPU's UUID is" if len(self.uuids) == 1 else "the GPUs' UUIDs are"
            identity = f"{label} {join_truncated(self.uuids, MAX_LISTED_HOSTS)}"

        parts = (SHARED_HINT, _SHARED_FIXES.get(fix, fix)) if self.is_shared else (fix,)
        return "; ".join(filter(None, (*parts, identity)))

    @property
    def text(self) -> str:
        if not self.ages:
            return self._undated_text
        if self.change.kind in COUNTED:
            return f"{self._undated_text} (within the last {format_duration(max(self.ages))})"
        return f"{self._undated_text} (logged {format_duration(min(self.ages))} ago)"

    def is_described_by(self, note: str) -> bool:
        """Return whether a note is this fault's, at any age. After a failover, the hosts report a fault again."""
        return note == self._undated_text or note.startswith(f"{self._undated_text} (")

    @property
    def _undated_text(self) -> str:
        return f"{self.problem}; {self.hint}" if self.hint else self.problem

    def _format(self, template: str) -> str:
        change = self.change
        sizes = {"peak": change.peak_bytes, "limit": change.limit_bytes}
        memory = ", ".join(f"{name} {_format_bytes(size)}" for name, size in sizes.items() if size)
        return template.format(
            hosts=join_truncated(self.hosts, MAX_LISTED_HOSTS),
            subject=change.subject,
            value=change.value,
            meaning=look_up_xid(change.value).meaning,
            processes="a process" if change.value == 1 else f"{change.value} processes",
            memory=f" ({memory})" if memory else "",
        )


def _format_bytes(size: int) -> str:
    return f"{size / (1 << 30):.1f} GiB" if size >= 1 << 30 else f"{size >> 20} MiB"


def is_script_error(failure: RunFailure) -> bool:
    """Return whether a rank raised an exception that does not suggest a fault of its machine."""
    has_line = failure.is_from_rank and failure.raised is not None and bool(failure.raised.frame)
    return has_line and failure.symptoms <= _SCRIPT_SYMPTOMS


def _is_plain_exit(failure: RunFailure) -> bool:
    """Return whether a rank chose to exit, without an error that suggests a fault of its machine."""
    return 0 < (failure.exit_code or 0) < 128 and failure.symptoms <= {*_SCRIPT_SYMPTOMS, Symptom.NO_EXCEPTION}


def can_be_host_fault(failure: RunFailure) -> bool:
    return failure.is_from_rank or failure.kind in (FailureKind.HANG, FailureKind.COORDINATOR)


def judge_changes(
    changes: Mapping[str, Sequence[Change]], failure: RunFailure | None, *, has_silent_host: bool = False
) -> list[HostFault]:
    """Return the faults, causes first. ``changes`` has each host that replied, and ``failure`` is None in a stall."""
    faults = [
        HostFault(
            tuple(reports),
            change,
            # The hint may call the fault old only if every host does.
            _judge(min(reports.values(), key=lambda each: each.is_old), failure, has_silent_host=has_silent_host),
            uuids=tuple(each.uuid for each in reports.values() if each.uuid),
            ages=tuple(each.age_secs for each in reports.values() if each.age_secs is not None),
        )
        for change, reports in _group_relevant_reports(changes, failure).items()
    ]

    shared = _find_shared_sources(faults, host_count=len(changes))
    faults = [replace(fault, is_shared=fault.is_cause and fault.verdict.source in shared) for fault in faults]

    severities = list(Severity)
    kinds = list(VERDICTS)
    faults.sort(
        key=lambda fault: (
            severities.index(fault.verdict.severity),
            fault.is_shared,
            fault.change.may_be_unrelated,
            fault.change.is_old,
            kinds.index(fault.change.kind),
        )
    )
    return faults[:MAX_FAULTS]


def _group_relevant_reports(
    changes: Mapping[str, Sequence[Change]], failure: RunFailure | None
) -> dict[Change, dict[str, Change]]:
    """Return each change to show, with each host's report. Equal changes can differ in UUID, age and ``is_old``."""
    reports: defaultdict[Change, dict[str, Change]] = defaultdict(dict)
    for host, listed in changes.items():
        for change in dict.fromkeys(listed):
            if _is_relevant(change, failure):
                reports[change][host] = change

    # A disk that has just filled explains the failure better than those that were full before.
    full = [change for change in reports if change.kind in _FULL_DISK_KINDS]
    full_before = [change for change in full if change.may_be_unrelated]
    if len(full_before) < len(full):
        for change in full_before:
            del reports[change]
    return reports


def _is_relevant(change: Change, failure: RunFailure | None) -> bool:
    """Return whether to show a change. One that may be unrelated to the job needs a failure that it could explain."""
    if change.kind is ChangeKind.XID and change.value == CLEANUP:
        return False
    if change.kind in (ChangeKind.IO_ERROR, ChangeKind.NFS_TIMEOUT) and failure and is_script_error(failure):
        # The kernel log also covers the devices and mounts that the job does not use.
        return Symptom.STORAGE_FAILED in failure.symptoms
    if change.kind is ChangeKind.GPU_QUERY_TIMEOUT and failure and is_script_error(failure):
        # Without persistence mode, the driver unloads when the ranks exit, and is slow to load again.
        return False
    if change.may_be_unrelated:
        return failure is not None and _fits_failure(change, failure)
    return True


def _fits_failure(change: Change, failure: RunFailure) -> bool:
    """Return whether the failure looks like an effect of a change that may be unrelated to the job."""
    if is_script_error(failure):
        return False
    if change.is_old and _is_plain_exit(failure):
        return False

    source = VERDICTS[change.kind].source
    if source == DISK:
        return Symptom.WRITE_FAILED in failure.symptoms
    if source == MEMORY:
        is_killed = failure.exit_code in (-SIGKILL, 128 + SIGKILL)
        return is_killed or Symptom.DEAD_WORKER in failure.symptoms
    return True


def _find_shared_sources(faults: Sequence[HostFault], host_count: int) -> set[str]:
    """Return the sources, such as ``LINK``, that are at fault on most of the hosts, and on more than one."""
    faulty: defaultdict[str, set[str]] = defaultdict(set)
    for fault in faults:
        if fault.is_cause:
            faulty[fault.verdict.source].update(fault.hosts)
    # A direct cable goes down at both ends, and a switch takes all its hosts with it.
    return {source for source, hosts in faulty.items() if len(hosts) > max(1, host_count / 2)}


def _judge_oom_kill(change: Change) -> Verdict:
    """Tell the job's limit from the host's memory. That needs the peak, and the count of the agent's own cgroup."""
    has_room = 0 < change.peak_bytes < FULL_MEMORY_SHARE * change.limit_bytes
    if has_room or not change.limit_bytes or change.subject == LIMIT_NOT_REACHED:
        return VERDICTS[ChangeKind.OOM_KILL]
    if change.may_be_unrelated or not change.peak_bytes:
        return _UNKNOWN_MEMORY
    return _PARENT_MEMORY_LIMIT if change.subject == PARENT_LIMIT else _MEMORY_LIMIT


def _judge(change: Change, failure: RunFailure | None, *, has_silent_host: bool) -> Verdict:
    """Return the verdict for the change's kind, with the severity and hint that its circumstances call for."""
    verdict = _judge_oom_kill(change) if change.kind is ChangeKind.OOM_KILL else VERDICTS[change.kind]

    if change.may_be_unrelated:
        doubt = _OLD_DOUBT if change.is_old else _DOUBTS.get(verdict.source, _UNUSED_DOUBT)
        return verdict._replace(severity=Severity.NOTE, hint=doubt)
    if verdict.source in NETWORK_SOURCES and has_silent_host:
        return verdict._replace(severity=Severity.NOTE, hint=_SILENT_DOUBT)
    if change.kind is ChangeKind.XID:
        severity = look_up_xid(change.value).severity
        return verdict._replace(severity=severity, hint=_XID_HINTS[severity])

    may_be_failed_write = failure is not None and (Symptom.WRITE_FAILED in failure.symptoms or is_consequence(failure))
    if change.kind in _FULL_DISK_KINDS and not may_be_failed_write:
        return verdict._replace(hint=f"if the job uses it, {verdict.hint}")
    return verdict


def _can_explain(fault: HostFault, failure: RunFailure) -> bool:
    """Return whether a fault can be the failure's cause. A round can last days, so the two may be unrelated."""
    if not fault.is_cause or is_script_error(failure):
        return False
    culprit = find_culprit(failure)
    has_gpu_failed = Symptom.DEVICE in failure.symptoms
    if fault.verdict.source in NETWORK_SOURCES:
        # A link that is down makes ranks wait or lose their peers. It does not make one of them crash or stay busy.
        return (culprit is None or bool(failure.symptoms & CONNECT_SYMPTOMS)) and not has_gpu_failed
    # Through NVLink, one broken GPU causes CUDA errors on other hosts too.
    return culprit is None or culprit in fault.hosts or has_gpu_failed


def find_broken_gpu(faults: Sequence[HostFault], host: str | None) -> HostFault | None:
    broken = (fault for fault in faults if fault.is_cause and fault.verdict.source == GPU and not fault.is_shared)
    return next((fault for fault in broken if host in fault.hosts), None)


def apply_faults(failure: RunFailure, faults: Sequence[HostFault]) -> RunFailure:
    """Make the first fault that can explain the failure its cause, and add the other faults as notes."""
    if not faults or not can_be_host_fault(failure):
        return failure

    for fault in faults:
        if _can_explain(fault, failure):
            return _blame(failure, fault, [other for other in faults if other is not fault])
    return _add_notes(failure, faults)


def _add_notes(failure: RunFailure, faults: Sequence[HostFault]) -> RunFailure:
    """Add faults that do not explain the failure as its notes."""
    # The failure is a cause of its own, but its host may have a broken GPU too.
    needs_repair = failure.is_certain and find_broken_gpu(faults, failure.host) is not None
    if needs_repair != failure.needs_repair:
        failure = replace(failure, needs_repair=needs_repair)

    notes = [note for note in _list_notes(faults, failure.notes) if note not in failure.notes]
    return failure.with_notes(*notes) if notes else failure


def _blame(failure: RunFailure, fault: HostFault, others: Sequence[HostFault]) -> RunFailure:
    """Return a failure whose cause is ``fault``, and whose effect is the given failure."""
    # A hang's hints assume that the program is at fault. The faults are notes already if the failure seemed certain.
    listed = set(_list_notes([fault, *others], failure.notes))
    notes = () if failure.kind is FailureKind.HANG else [note for note in failure.notes if note not in listed]
    effect = format_headline(replace(failure, rank=None) if failure.pause else failure)

    is_own = failure.host in fault.hosts and not fault.is_shared
    if fault.is_shared:
        host = None
    elif is_own:
        host = failure.host
    else:
        host = fault.hosts[0]

    return replace(
        failure,
        kind=FailureKind.HOST_FAULT,
        detail=fault.problem,
        host=host,
        rank=failure.rank if is_own and not is_consequence(failure) else None,
        effect=f"as a result, {effect}",
        notes=(*filter(None, [fault.hint]), *notes, *_list_notes(others)),
        is_certain=not fault.is_shared,
        needs_repair=not fault.is_shared,
        pause=None,
    )


def _list_notes(faults: Sequence[HostFault], known: Sequence[str] = ()) -> Iterator[str]:
    """Yield the faults' notes. One that is among ``known`` keeps the age that it has there."""
    for fault in faults[:MAX_NOTES]:
        yield next(filter(fault.is_described_by, known), fault.text)
    if len(faults) > MAX_NOTES:
        yield f"the run's events list {format_count(len(faults) - MAX_NOTES, 'more change')}"
