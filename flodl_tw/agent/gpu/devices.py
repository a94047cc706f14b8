"""Selects a host's devices from its GPU inventory, visibility masks and options, without I/O.

A mask, such as CUDA_VISIBLE_DEVICES, lists numbers or opaque names (``GPU-…``, ``MIG-…``). Names reach the rank
unchanged, except that a known AMD GPU's name becomes its index. A mask ends at its first invalid entry, as it does
for the driver. In an option such as ``--devices``, that entry is an error.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from flodl_tw.core.errors import SettingError, TemporaryError
from flodl_tw.core.formatting import format_ranges
from flodl_tw.core.membership.ledger import MAX_DEVICES
from flodl_tw.core.sanitize import MAX_TEXT_BYTES, format_value

HIDES_ALL: Final = "-1"
"""A mask that leaves no GPU visible, to CUDA and HIP alike."""
CUDA_VARIABLE: Final = "CUDA_VISIBLE_DEVICES"
HIP_VARIABLE: Final = "HIP_VISIBLE_DEVICES"
ROCR_VARIABLE: Final = "ROCR_VISIBLE_DEVICES"
_MASKS: Final = (CUDA_VARIABLE, HIP_VARIABLE, ROCR_VARIABLE)

MIG: Final = "MIG-"
_NUMBER = re.compile(r"[0-9]{1,9}")
_OPAQUE = re.compile(r"(GPU|MIG)-[0-9A-Za-z/_.-]{1,200}")
_MASK_NUMBER = re.compile(r"\+?([0-9]{1,9})(?![0-9])")
"""The driver reads a mask's entry with ``strtoul``, which ignores any text after the number."""


class ToolError(TemporaryError):
    """A vendor's tool has failed or timed out, and has listed no GPU."""


@dataclass(frozen=True, slots=True)
class Gpu:
    """A physical GPU, indexed in PCI bus order. ``uuid`` and ``arch`` (such as ``sm90``) are empty if unknown."""

    index: int
    uuid: str
    label: str
    arch: str
    mig_instances: tuple[str, ...] | None = None
    """The UUIDs of its MIG instances, or None if MIG is disabled."""
    fault: str = ""
    """The reset or reboot that the driver asks for, as ``PROBLEM; FIX``."""


@dataclass(frozen=True, slots=True)
class Inventory:
    """This machine's GPUs. ``vendor`` is NVIDIA, AMD or None; ``notes`` are messages for the user.

    If no GPU was found, ``has_no_tool`` means that no vendor tool is available and ``timed_out`` that one timed out.
    """

    vendor: str | None
    gpus: tuple[Gpu, ...]
    notes: tuple[str, ...] = ()
    has_no_tool: bool = False
    timed_out: bool = False
    has_failed: bool = field(default=False, compare=False)
    """Whether a tool failed, as it does while a driver is loading. ``notes`` has the error."""
    lost: tuple[str, ...] = ()
    """The index or PCI address of each GPU that the driver has lost. These are not in ``gpus``."""

    @property
    def has_tool_error(self) -> bool:
        """Whether a tool failed or timed out. If nvidia-smi finds no devices, it has worked despite its exit status."""
        return (self.timed_out or self.has_failed) and not any("No devices were found" in note for note in self.notes)


@dataclass(frozen=True, slots=True)
class Device:
    """The GPU or GPUs assigned to one rank.

    ``number`` (0 to 255) and ``label`` (empty without a GPU) are sent in the hello. ``mask`` is the value for
    CUDA_VISIBLE_DEVICES and HIP_VISIBLE_DEVICES.
    """

    number: int
    mask: str
    label: str
    fault: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class DeviceSelection:
    """The selected devices, the inferred libtorch variant and messages for the user."""

    devices: tuple[Device, ...]
    libtorch: str
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class VisibleGpu:
    """A usable GPU. ``text`` is its physical index or opaque name; ``gpu`` is its inventory entry, if known."""

    text: str
    gpu: Gpu | None

    @property
    def index(self) -> int | None:
        """The physical index, or None for a GPU selected by name."""
        return int(self.text) if self.text.isdecimal() else None

    @property
    def mig_instances(self) -> tuple[str, ...] | None:
        """The UUIDs of its MIG instances, or None if MIG is disabled or the GPU is unknown."""
        return self.gpu.mig_instances if self.gpu else None

    def is_same(self, other: VisibleGpu) -> bool:
        return self.text.lower() == other.text.lower() or (self.gpu is not None and self.gpu == other.gpu)


@dataclass(frozen=True, slots=True)
class GpuList:
    """A comma-separated GPU list and the variable or option it came from."""

    source: str
    text: str

    @property
    def entries(self) -> list[str]:
        return [entry.strip() for entry in self.text.split(",")]

    def __str__(self) -> str:
        return f"{self.source}={format_value(self.text)}"

    def error(self, problem: str, hint: str) -> SettingError:
        return SettingError(self.source, format_value(self.text), problem, hint)


@dataclass(frozen=True, slots=True)
class MaskedInventory:
    """The GPUs that remain visible after applying ``masks``, such as CUDA_VISIBLE_DEVICES.

    ``gpus`` is keyed by position in the last mask, or by physical index if there are no masks.
    """

    inventory: Inventory
    gpus: Mapping[int, VisibleGpu]
    masks: tuple[GpuList, ...] = ()
    notes: tuple[str, ...] = ()

    def find(self, visible: VisibleGpu) -> int | None:
        """Return the GPU's number in ``gpus``, or None if a mask hides it."""
        return next((number for number, other in self.gpus.items() if visible.is_same(other)), None)

    def apply_mask(self, mask: GpuList) -> MaskedInventory:
        entries = [number[1] if (number := _MASK_NUMBER.match(entry)) else entry for entry in mask.entries]
        end = next((position for position, entry in enumerate(entries) if self._ends_mask(entry)), None)

        notes = self.notes
        if end is not None:
            invalid = entries[end]
            hidden = "every GPU" if end == 0 else f"the GPUs after {entries[end - 1]}"
            is_gpu = _NUMBER.fullmatch(invalid) or _OPAQUE.fullmatch(invalid)
            reason = f", because there is no GPU {invalid}" if is_gpu else ""
            notes = (*notes, f"{mask} hides {hidden}{reason}")

        found = self.select(mask, entries[:end])
        return MaskedInventory(self.inventory, dict(enumerate(found)), (*self.masks, mask), notes)

    def _ends_mask(self, entry: str) -> bool:
        """Return whether the driver stops reading at this entry, as it does at -1 and at Slurm's NoDevFiles."""
        if not _OPAQUE.fullmatch(entry):
            return not _NUMBER.fullmatch(entry) or int(entry) not in self.gpus
        if self.inventory.vendor != "NVIDIA" or self.inventory.lost or entry.startswith(MIG):
            return False

        has_all_uuids = all(gpu.uuid and gpu.mig_instances is None for gpu in self.inventory.gpus)
        return has_all_uuids and len(self._match_uuid(entry)) != 1

    def _match_uuid(self, prefix: str) -> list[Gpu]:
        """Return the GPUs whose UUID starts with ``prefix``, including those that a mask hides."""
        return [gpu for gpu in self.inventory.gpus if gpu.uuid.lower().startswith(prefix.lower())]

    def select(self, selection: GpuList, entries: Sequence[str]) -> list[VisibleGpu]:
        if len(entries) > MAX_DEVICES:
            problem = f"it has {len(entries)} entries, the limit per host is {MAX_DEVICES}"
            raise selection.error(problem, "list fewer GPUs")

        found: list[VisibleGpu] = []
        for entry in entries:
            visible = self._resolve(selection, entry)
            if any(visible.is_same(other) for other in found):
                raise selection.error(f"{entry} is a duplicate", "list each GPU once")
            found.append(visible)
        return found

    def _resolve(self, selection: GpuList, entry: str) -> VisibleGpu:
        if _OPAQUE.fullmatch(entry):
            return self._resolve_name(selection, entry)
        if not _NUMBER.fullmatch(entry):
            problem = f"{format_value(entry)} is neither a number nor a GPU-… or MIG-… name"
            raise selection.error(problem, "use one of these forms")
        if int(entry) not in self.gpus:
            scope = f"the positions in {self.masks[-1]}" if self.masks else "the GPUs of this host"
            raise selection.error(f"{entry} is not in {format_ranges(sorted(self.gpus))}, {scope}", "choose from these")
        return self.gpus[int(entry)]

    def _resolve_name(self, selection: GpuList, name: str) -> VisibleGpu:
        # Any unique UUID prefix identifies a GPU. A MIG name matches no UUID.
        matches = self._match_uuid(name)
        visible = VisibleGpu(name, matches[0] if len(matches) == 1 else None)
        position = self.find(visible)
        if position is not None:
            # ROCR accepts names, but ranks get a HIP mask, and older HIP releases accept only numbers.
            return self.gpus[position] if self.inventory.vendor == "AMD" else visible

        if self.masks:
            problem = f"{name} is hidden by {' and '.join(map(str, self.masks))}"
            raise selection.error(problem, "choose a visible GPU")

        if selection.source not in _MASKS and self._can_verify(name):
            problem = f"{len(matches) or 'no'} GPU UUIDs on this host start with {name}"
            raise selection.error(problem, "use a prefix that matches exactly one GPU")
        # The driver validates MIG names, and names that the inventory cannot.
        return visible

    def _can_verify(self, name: str) -> bool:
        """Return whether the inventory would have a matching UUID if ``name`` existed."""
        uuids = [gpu.uuid for gpu in self.inventory.gpus]
        has_all_uuids = bool(uuids) and all(uuids)
        return name.startswith("GPU-") and has_all_uuids


def select_devices(
    option: str | None,
    inventory: Inventory,
    environ: Mapping[str, str],
    *,
    source: str = "--devices",
    cpu_option: str = "--nproc N",
) -> DeviceSelection:
    """Select one device per rank from the GPU list ``option``. ``source`` names its source in errors.

    Raise SettingError for an invalid selection, and TemporaryError if a vendor tool failed or timed out.
    """
    view = _apply_masks(inventory, environ)
    requested = GpuList(source, "all" if option is None else option.strip())
    _check_available(view, requested, cpu_option)

    chosen = list(view.gpus.values()) if requested.text == "all" else view.select(requested, requested.entries)
    if inventory.lost:
        _check_lost(chosen, inventory)

    libtorch, notes = _infer_libtorch(chosen[0].gpu, inventory)
    if inventory.has_no_tool:
        notes = (_describe_unverified(view, requested),)

    if not view.masks and any(each.mig_instances is not None for each in chosen):
        chosen = _expand_mig(chosen, requested)
        notes = (*notes, "MIG is enabled: offering the MIG instances instead of their parent GPUs")

    devices = _assign_numbers(chosen, view)
    if any(MIG in device.mask for device in devices):
        notes = (*notes, "CUDA allows one MIG instance per process, so --virtual-local-rank is implied")
    return DeviceSelection(devices, libtorch, (*inventory.notes, *view.notes, *notes))


def select_cpu_devices(count: int) -> DeviceSelection:
    if not 1 <= count <= MAX_DEVICES:
        raise SettingError("--nproc", count, "out of range", f"use a number from 1 to {MAX_DEVICES}")
    return DeviceSelection(tuple(Device(number, HIDES_ALL, "") for number in range(count)), "cpu")


def select_by_index(numbers: Sequence[int], inventory: Inventory) -> DeviceSelection:
    """Return the devices that a launcher selected by physical index."""
    known = {gpu.index: gpu for gpu in inventory.gpus}
    chosen = [known.get(number) for number in numbers]
    devices = tuple(
        Device(number, str(number), gpu.label if gpu else "", gpu.fault if gpu else "")
        for number, gpu in zip(numbers, chosen, strict=True)
    )
    libtorch, notes = _infer_libtorch(chosen[0] if chosen else None, inventory)
    return DeviceSelection(devices, libtorch, (*inventory.notes, *notes))


def _check_available(view: MaskedInventory, requested: GpuList, cpu_option: str) -> None:
    """Raise unless there are GPUs to select from. Without a vendor tool, a mask or the option must list them."""
    inventory = view.inventory
    is_count_unknown = inventory.has_no_tool and not view.masks and requested.text == "all"
    if view.gpus and not is_count_unknown:
        return

    reason = "; ".join([*inventory.notes, *view.notes]) or "the GPU tools found none"
    if inventory.timed_out or inventory.has_failed:
        error = ToolError if inventory.has_tool_error else TemporaryError
        raise error(f"no GPU is available: {reason}; try again, or use {cpu_option} for CPU-only ranks")
    raise requested.error(f"no GPU is available: {reason}", f"use {cpu_option} for CPU-only ranks")


def _describe_unverified(view: MaskedInventory, requested: GpuList) -> str:
    named = view.masks[-1] if requested.text == "all" else requested
    return (
        f"no GPU tool (such as nvidia-smi) was found, so {named} is not verified "
        "and the libtorch variant cannot be detected; set it with --libtorch (flodl-tw launch or join)"
    )


def _check_lost(chosen: Sequence[VisibleGpu], inventory: Inventory) -> None:
    """Raise TemporaryError unless every chosen GPU is known to be one of those that still work."""
    instances = {name for gpu in inventory.gpus for name in gpu.mig_instances or ()}
    first_shifted = _find_first_shifted(inventory)

    for each in chosen:
        is_shifted = each.index is not None and each.index >= first_shifted
        is_unlisted = each.gpu is None and each.text not in instances
        if is_shifted or is_unlisted:
            problem = f"the driver has lost GPU {', '.join(inventory.lost)}"
            raise TemporaryError(f"{problem}; reboot the host, or select working GPUs by UUID (see nvidia-smi -L)")


def _find_first_shifted(inventory: Inventory) -> int:
    """Return the lowest index that a lost GPU makes unreliable, or ``MAX_DEVICES`` if there is none."""
    has_gap = max(gpu.index for gpu in inventory.gpus) >= len(inventory.gpus)
    if has_gap:
        return MAX_DEVICES
    # If the listed indexes have no gap, those after a lost GPU may have shifted onto other GPUs.
    return min(int(name) if name.isdecimal() else 0 for name in inventory.lost)


def _apply_masks(inventory: Inventory, environ: Mapping[str, str]) -> MaskedInventory:
    gpus = {gpu.index: VisibleGpu(str(gpu.index), gpu) for gpu in inventory.gpus}
    if inventory.lost:
        # A lost GPU keeps its place, so that a selection that includes it is refused instead of shortened.
        gpus = {number: VisibleGpu(str(number), None) for number in range(len(gpus) + len(inventory.lost))} | gpus
    if inventory.has_no_tool:
        # Without a vendor tool, accept any index.
        gpus = {number: VisibleGpu(str(number), None) for number in range(MAX_DEVICES)}

    view = MaskedInventory(inventory, gpus)
    for variable in _list_mask_variables(inventory, environ):
        if view.gpus and variable in environ:
            # Unlike an unset mask, an empty one hides every GPU.
            view = view.apply_mask(GpuList(variable, environ[variable]))
    return view


def _list_mask_variables(inventory: Inventory, environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the variables that the vendor's runtime reads, in the order in which it applies them."""
    # Unless gres.conf names the vendor, Slurm gives every vendor's variable the same value.
    has_rocr_mask = environ.get(ROCR_VARIABLE) not in (None, environ.get(CUDA_VARIABLE))
    has_amd_mask = has_rocr_mask or HIP_VARIABLE in environ
    is_amd = inventory.vendor == "AMD" or (inventory.has_no_tool and has_amd_mask)
    if not is_amd:
        return (CUDA_VARIABLE,)

    # HIP indexes into ROCR's result, and falls back to CUDA's variable.
    inner = HIP_VARIABLE if HIP_VARIABLE in environ else CUDA_VARIABLE
    return ROCR_VARIABLE, inner


def _expand_mig(chosen: Sequence[VisibleGpu], requested: GpuList) -> list[VisibleGpu]:
    """Replace each GPU in MIG mode, which CUDA cannot use as a whole, with its instances."""
    expanded = []
    for visible in chosen:
        if visible.mig_instances is None:
            expanded.append(visible)
        elif visible.mig_instances:
            expanded.extend(VisibleGpu(name, None) for name in visible.mig_instances)
        else:
            problem = f"GPU {visible.text} is in MIG mode, but nvidia-smi -L lists no instance of it"
            raise requested.error(problem, "create one, disable MIG or select other GPUs")
    return list(dict.fromkeys(expanded))


def _assign_numbers(chosen: Sequence[VisibleGpu], view: MaskedInventory) -> tuple[Device, ...]:
    """Assign each GPU its physical index or, if selected by UUID, its list position or the lowest free number."""
    taken = {visible.index for visible in chosen}
    devices = []
    for position, visible in enumerate(chosen):
        number = visible.index
        label = visible.gpu.label if visible.gpu else ""
        if number is None:
            label = _opaque_label(visible, view.inventory)
            number = view.find(visible)
            if number is None:
                number = position
            if number in taken:
                number = next(free for free in range(MAX_DEVICES) if free not in taken)
            taken.add(number)

        fault = visible.gpu.fault if visible.gpu else ""
        devices.append(Device(number, visible.text, label, fault))
    return tuple(devices)


def _opaque_label(visible: VisibleGpu, inventory: Inventory) -> str:
    """Return a label that ends with the device's full UUID, to distinguish MIG instances of one GPU."""
    labels = {visible.gpu.label} if visible.gpu else {gpu.label for gpu in inventory.gpus}
    label = labels.pop() if len(labels) == 1 else inventory.vendor or "GPU"
    room = MAX_TEXT_BYTES - len(visible.text) - 1
    return f"{label.encode()[:room].decode(errors='ignore')} {visible.text}"


def _infer_libtorch(first: Gpu | None, inventory: Inventory) -> tuple[str, tuple[str, ...]]:
    """Return the libtorch variant for the first device, with a warning if it is unknown."""
    # Fall back to any GPU's architecture, which still identifies the vendor.
    arch = next((gpu.arch for gpu in (first, *inventory.gpus) if gpu and gpu.arch), "")
    if arch:
        return arch, ()
    if not inventory.gpus:
        return "cpu", ()
    note = f"unknown {inventory.vendor} GPU architecture: reporting libtorch as cpu, which skips the vendor check"
    return "cpu", (f"{note}; set --libtorch (flodl-tw launch or join)",)
