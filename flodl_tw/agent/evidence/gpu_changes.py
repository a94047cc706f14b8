"""Combines the answers of nvidia-smi and the kernel log into the changes of the job's GPUs.

A GPU is the job's if the agent assigned it, a rank holds it, or its Xid names a rank's process. So is the Nth visible
GPU, if it was healthy when the round began, and local rank N has an NCCL group or a CUDA error. In a container with its
own PID namespace, the driver's PIDs cannot be matched to ranks. An index in ``CUDA_VISIBLE_DEVICES`` is taken to be
nvidia-smi's.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from flodl_tw.agent.evidence.gpus import GpuId, Gpus, GpuStates
from flodl_tw.agent.evidence.job import LocalJob
from flodl_tw.agent.evidence.kernel_log import KernelEvent
from flodl_tw.agent.gpu.smi_parsers import describe_recovery
from flodl_tw.agent.gpu.status import is_selected
from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.diagnosis.xid import is_host_fault
from flodl_tw.core.wire.host_changes import Change, ChangeKind

GPU_EVENTS: Final = (ChangeKind.XID, ChangeKind.GPU_RESET, ChangeKind.GPU_REBOOT, ChangeKind.GPU_DRAIN)
BROKEN: Final = (ChangeKind.GPU_LOST, ChangeKind.GPU_RESET, ChangeKind.GPU_REBOOT, ChangeKind.GPU_REMAP_FAILED)


def list_cuda_failures(job: LocalJob) -> list[int]:
    """Return the local ranks that have failed with a CUDA error on a GPU that exists."""
    symptoms = {index: classify(error) for index, error in job.errors.items()}
    return [
        index for index, found in symptoms.items() if Symptom.DEVICE in found and Symptom.INVALID_DEVICE not in found
    ]


def _identify(change: Change) -> str:
    return f"; the GPU's UUID is {change.uuid}" if change.uuid else ""


def describe_lasting_fault(change: Change) -> str | None:
    """Describe a GPU fault that outlasts a restart of the ranks as ``PROBLEM; FIX``, or else return None."""
    identity = _identify(change)
    match change.kind:
        case ChangeKind.GPU_RESET | ChangeKind.GPU_REBOOT:
            return describe_recovery(change.subject, change.uuid, change.kind.value.removeprefix("gpu-"))
        case ChangeKind.GPU_LOST:
            return f"the driver has lost GPU {change.subject}; reboot the host{identity}"
        case ChangeKind.GPU_REMAP_FAILED:
            return f"GPU {change.subject} has failed to remap faulty memory; have it serviced{identity}"
        case ChangeKind.XID if is_host_fault(change.value):
            return (
                f"the driver logged Xid {change.value} for GPU {change.subject}; reset it or reboot the host{identity}"
            )
    return None


def describe_bad_gpu(change: Change) -> str | None:
    """Describe a reason to prefer a spare to this host, or else return None."""
    if change.kind is ChangeKind.GPU_DRAIN:
        return f"the driver asks for a reset of GPU {change.subject} once it is idle{_identify(change)}"
    return describe_lasting_fault(change)


@dataclass(frozen=True, slots=True)
class GpuComparison:
    """``before`` is None if nvidia-smi did not answer when the round began. ``events`` are those since then."""

    source: Gpus
    job: LocalJob
    before: GpuStates | None
    now: GpuStates
    events: Sequence[KernelEvent]

    def list_changes(self) -> Iterator[Change]:
        yield from self._list_faults()
        yield from self._list_new_ecc_errors()
        yield from self._list_logged_events()

    def _list_faults(self) -> Iterator[Change]:
        """Yield the faults that nvidia-smi shows now. A slowdown counts only if it is known to be new."""
        for gpu, kind in sorted(self.now.faults):
            if self.before is not None and (gpu, kind) not in self.before.faults:
                yield from self._report(gpu, kind, 0, is_used=self._is_used(gpu))
            elif kind is ChangeKind.GPU_SLOWDOWN:
                continue
            elif self.before is None:
                # Without a baseline, a fault is known to be new only if the GPU was checked for it before the round.
                was_checked = self._is_assigned(gpu) and kind is not ChangeKind.GPU_REMAP_FAILED
                yield from self._report(gpu, kind, 0, is_used=was_checked)
            else:
                # The job may avoid a GPU that already had this fault when the round began.
                yield from self._report(gpu, kind, 0, is_used=False, is_old=True)

    def _list_new_ecc_errors(self) -> Iterator[Change]:
        if self.before is None:
            return
        for gpu, count in self.now.ecc_errors.items():
            added = count - self.before.ecc_errors.get(gpu, count)
            if added > 0:
                yield from self._report(gpu, ChangeKind.GPU_ECC, added, is_used=self._is_used(gpu))

    def _list_logged_events(self) -> Iterator[Change]:
        for kind, address, code, pid, age in self.events:
            gpu = self.source.find(address)
            # The log also covers the GPUs that a container or cgroup hides, and other programs on a shared GPU.
            is_hidden = bool(self.source.known) and not gpu.number and not self._is_used(gpu)
            is_foreign = kind is ChangeKind.XID and not is_host_fault(code) and self.job.owns(pid) is False
            if kind in GPU_EVENTS and not (is_hidden or is_foreign):
                for change in self._report(gpu, kind, code, is_used=self._is_used(gpu)):
                    yield replace(change, age_secs=age)

    def _report(
        self, gpu: GpuId, kind: ChangeKind, value: int, *, is_used: bool, is_old: bool = False
    ) -> Iterator[Change]:
        """Yield the change, unless the job does not use the GPU and it is masked or another program's."""
        may_be_visible = self._may_be_visible(gpu)
        is_foreign = False in self._list_owners(gpu) and not self._is_used(gpu)
        if is_used or (may_be_visible and not is_foreign):
            subject = gpu.number or gpu.address
            yield Change(kind, subject, value, may_be_unrelated=not is_used, is_old=is_old, uuid=gpu.uuid)

    def _may_be_visible(self, gpu: GpuId) -> bool:
        visible = self.job.gpus.visible
        if visible is None:
            return True
        if not gpu.number:
            # Only the GPU's address is known, so any entry of the mask may stand for it.
            return bool(visible)
        return _is_among(gpu, visible)

    def _is_assigned(self, gpu: GpuId) -> bool:
        return self.job.gpus.is_assigned and _is_among(gpu, self.job.gpus.visible or ())

    def _is_used(self, gpu: GpuId) -> bool:
        if self._is_assigned(gpu) or True in self._list_owners(gpu):
            return True
        # The rest is a guess from the ranks' numbers. A program may well avoid a GPU that was already broken.
        return not self._was_faulty(gpu) and (self._has_failed_on(gpu) or self._runs_nccl(gpu))

    def _was_faulty(self, gpu: GpuId) -> bool:
        faults = () if self.before is None else self.before.faults
        return any(other == gpu and kind in BROKEN for other, kind in faults)

    def _runs_nccl(self, gpu: GpuId) -> bool:
        """Return whether a rank whose GPU this would be uses NCCL. A lost GPU or a container has no process list."""
        by_rank = self.job.gpus.by_rank
        held = [uuid for uuid, pids in self.now.pids.items() if any(map(self.job.owns, pids))]
        # The program may have chosen other GPUs.
        if len(held) >= len(by_rank) or False in map(self.job.owns, self.now.pids.get(gpu.uuid, ())):
            return False
        return _is_among(gpu, [entry for index in self.job.nccl_ranks for entry in by_rank[index]])

    def _list_owners(self, gpu: GpuId) -> list[bool | None]:
        """Return, for each process seen on the GPU, True if it is the job's, False if not, or None if unknown."""
        logged = [event.pid for event in self.events if event.subject == gpu.address]
        return [self.job.owns(pid) for pid in (*self.now.pids.get(gpu.uuid, ()), *logged)]

    def _has_failed_on(self, gpu: GpuId) -> bool:
        """Return whether a rank whose GPU this would be has failed with a CUDA error."""
        entries = [entry for index in list_cuda_failures(self.job) for entry in self.job.gpus.by_rank[index]]
        if gpu.number or (gpu, ChangeKind.GPU_LOST) not in self.now.faults:
            return _is_among(gpu, entries)
        # A GPU that was lost before the first query has no index. It stands for any that is not listed.
        known = list(self.source.known.values())
        return any(not any(_is_among(other, [entry]) for other in known) for entry in entries)


def _is_among(gpu: GpuId, entries: Sequence[str]) -> bool:
    return any(is_selected(entry, gpu.number, gpu.uuid) for entry in entries)
