"""Determines which GPUs each rank sees."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import replace
from enum import Enum, auto
from itertools import pairwise, takewhile
from typing import NamedTuple

from flodl_tw.agent.gpu.devices import CUDA_VARIABLE, HIDES_ALL, HIP_VARIABLE, MIG, ROCR_VARIABLE, Device
from flodl_tw.core.errors import SettingError
from flodl_tw.core.formatting import format_count
from flodl_tw.core.sanitize import MAX_TEXT_BYTES


class GpuView(Enum):
    ALL = auto()
    """All selected GPUs, indexed by LOCAL_RANK, as with torchrun."""
    OWN = auto()
    """Only the rank's own GPU, as flodl programs expect."""
    INHERITED = auto()
    """Visibility is unchanged, as with torchrun's --nproc-per-node."""
    VIRTUAL = auto()
    """Only the rank's own GPU, with LOCAL_RANK 0, as with torchrun's --virtual-local-rank."""


def rank_view(devices: Sequence[Device], index: int, view: GpuView) -> tuple[str | None, int]:
    """Return the ``CUDA_VISIBLE_DEVICES``-style mask (None to inherit it) and LOCAL_RANK for local rank ``index``."""
    if view is GpuView.INHERITED:
        return None, index

    own = devices[index].mask
    if view is GpuView.ALL:
        masks = [device.mask for device in devices if device.mask != HIDES_ALL]
        if any(MIG in mask for mask in masks):
            # CUDA allows one MIG instance per process, which implies the virtual view.
            return own, 0
        return ",".join(masks) or HIDES_ALL, index
    if view is GpuView.VIRTUAL:
        return own, 0
    return own, index


class RankGpus(NamedTuple):
    """The NVIDIA GPUs of a host's ranks, as the entries of a mask. ``visible`` is None if there is no mask."""

    visible: tuple[str, ...] | None
    by_rank: tuple[tuple[str, ...], ...]
    """The GPUs that each local rank uses by convention."""
    is_assigned: bool
    """Whether the GPUs were requested. With only a number of ranks, the job may use none."""


def find_rank_gpus(devices: Sequence[Device], view: GpuView, environ: Mapping[str, str]) -> RankGpus:
    is_assigned = any(device.label for device in devices)
    if view is GpuView.INHERITED and not is_assigned:
        return _find_inherited_gpus(len(devices), environ)

    by_rank = tuple(_parse_cuda_mask(device.mask) for device in devices)
    visible = tuple(entry for entries in by_rank for entry in entries)
    return RankGpus(visible, by_rank, is_assigned)


def _find_inherited_gpus(rank_count: int, environ: Mapping[str, str]) -> RankGpus:
    """Return the GPUs of ranks that inherit the mask. Each has the GPU at its local rank, if there is one."""
    visible = _parse_cuda_mask(environ[CUDA_VARIABLE]) if CUDA_VARIABLE in environ else None
    order = tuple(map(str, range(rank_count))) if visible is None else visible
    by_rank = tuple(order[rank : rank + 1] for rank in range(rank_count))
    return RankGpus(visible, by_rank, is_assigned=False)


def _parse_cuda_mask(mask: str) -> tuple[str, ...]:
    """Return the entries before the first invalid one."""
    entries = mask.replace(",", " ").split()
    return tuple(takewhile(lambda entry: entry.isdecimal() or entry.startswith(("GPU-", MIG)), entries))


def list_visible_gpus(environ: Mapping[str, str]) -> list[str] | None:
    """Return the physical index or name of each GPU that the masks leave, or None without a mask. Run no tool."""

    def parse(mask: str | None) -> list[str] | None:
        return None if mask is None else mask.replace(",", " ").split()

    inner = parse(environ.get(HIP_VARIABLE) or environ.get(CUDA_VARIABLE))
    outer = parse(environ.get(ROCR_VARIABLE))

    # Slurm may give every vendor's variable the same value. CUDA ignores ROCR's.
    if outer is None or outer == inner or _is_nvidia_host(environ):
        return inner
    if inner is None:
        return outer
    return _resolve_hip_mask(inner, outer)


def _resolve_hip_mask(hip_entries: Sequence[str], rocr_entries: Sequence[str]) -> list[str]:
    """Return the GPUs of HIP's mask, which indexes into ROCR's and ends at the first invalid entry."""
    by_position = {str(position): gpu for position, gpu in enumerate(rocr_entries)}
    gpus = []
    for entry in hip_entries:
        if entry in by_position:
            gpus.append(by_position[entry])
        elif entry.startswith("GPU-"):
            gpus.append(entry)
        else:
            break
    return gpus


def _is_nvidia_host(environ: Mapping[str, str]) -> bool:
    has_driver = os.path.exists("/dev/nvidiactl") or shutil.which("nvidia-smi", path=environ.get("PATH", os.defpath))
    return bool(has_driver) and not os.path.exists("/dev/kfd")


def split(devices: Sequence[Device], parts: int) -> list[tuple[Device, ...]]:
    """Split the devices evenly and in order. The first parts get the remainder."""
    size, extra = divmod(len(devices), parts)
    ends = [number * size + min(number, extra) for number in range(parts + 1)]
    return [tuple(devices[first:end]) for first, end in pairwise(ends)]


def distribute_devices(devices: Sequence[Device], nproc: int, source: str = "--nproc") -> tuple[Device, ...]:
    """Distribute the GPUs among ``nproc`` ranks. Raise SettingError if there are too few."""
    if nproc > len(devices):
        problem = f"each rank needs a GPU, but this host has {format_count(len(devices), 'GPU')}"
        raise SettingError(source, nproc, problem, "use fewer ranks or more GPUs")
    return tuple(_merge(part) for part in split(devices, nproc))


def _merge(part: Sequence[Device]) -> Device:
    first = part[0]
    if len(part) == 1:
        return first

    if not first.label:
        label = ""
    elif all(device.label == first.label for device in part):
        label = f"{len(part)} x {first.label}"
    else:
        label = f"{first.label} and {len(part) - 1} more"
    label = label.encode()[:MAX_TEXT_BYTES].decode(errors="ignore")

    fault = next((device.fault for device in part if device.fault), "")
    return replace(first, mask=",".join(device.mask for device in part), label=label, fault=fault)
