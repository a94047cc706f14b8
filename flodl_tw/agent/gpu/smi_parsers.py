"""Parsers for the output of nvidia-smi, rocm-smi and amd-smi."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from contextlib import suppress
from itertools import islice
from typing import Final, cast

from flodl_tw.agent.gpu.devices import Gpu
from flodl_tw.core.sanitize import MAX_TEXT_BYTES

MAX_BRACKETS: Final = 16
# These spellings follow NVML's names for driver 615, not checked against a real driver. "Drain and Reset" is not among
# them, because such a GPU still works.
_RECOVERY: Final = re.compile(r"(?:gpu requires |(?:gpu )?(?:bus )?|node |system )(reset|reboot)(?: required)?")
NO_HANDLE: Final = re.compile(r"Unable to determine the device handle(?!.*permission)", re.IGNORECASE)
"""Starts nvidia-smi's line about a lost GPU. The rest of the line and the exit status depend on the driver."""
_HEX_ID = re.compile(r"0x[0-9a-fA-F]+")


def clean(text: str) -> str:
    """Replace unprintable characters and truncate to ``MAX_TEXT_BYTES``."""
    printable = "".join(char if char.isprintable() else "?" for char in text[:MAX_TEXT_BYTES].strip())
    return printable.encode()[:MAX_TEXT_BYTES].decode(errors="ignore")


def _format_label(name: str, vendor: str, mib: float | None, arch: str) -> str:
    """Return a label such as ``NVIDIA H100 (80GB, sm_90)``, without the details that are unknown."""
    details = []
    if mib:
        details.append(_format_memory(mib))
    if arch:
        details.append(arch)

    label = name if name.upper().startswith(vendor) else f"{vendor} {name}"
    if details:
        label += f" ({', '.join(details)})"
    return clean(label)


def _format_memory(mib: float) -> str:
    """Return the marketed memory size: 80GB for 81559 MiB, 24GB for 23028 MiB.

    Round up, because drivers reserve memory. Cards of up to 48 GB come in multiples of 4 and lose a sixteenth to ECC.
    """
    gib = mib / 1024
    if gib < 1:
        return f"{mib:.0f}MB"

    rounded = math.ceil(gib - 0.01)
    nominal = math.ceil(rounded / 4) * 4
    is_nominal_size = nominal <= 48 and gib >= nominal * 14 / 15
    return f"{nominal if is_nominal_size else rounded}GB"


def _parse_number(text: str) -> float | None:
    return float(text) if re.fullmatch(r"[0-9]{1,15}(\.[0-9]{1,6})?", text) else None


def parse_nvidia(text: str) -> list[Gpu]:
    """Parse nvidia-smi's CSV, skipping malformed lines and lost GPUs."""
    return [gpu for line in text.split("\n") if (gpu := _nvidia_gpu(line)) is not None]


def parse_lost_gpus(text: str) -> list[str]:
    """Return the index, or else the PCI address, of each GPU that nvidia-smi reports as lost."""
    no_handle = NO_HANDLE.pattern + r" for GPU ?([0-9]{1,2}(?=: )|[0-9a-f:.]{7,16}(?=: ))"
    lost_row = r"^([0-9]{1,2}),(?:.*\[GPU is lost\]|[^,\n]*, \[(?:Unknown Error|GPU requires reset)\])"
    matches = re.findall(f"{no_handle}|{lost_row}", text, re.IGNORECASE | re.MULTILINE)
    return [index_or_address or row_index for index_or_address, row_index in matches]


def describe_recovery(gpu: str, uuid: str, action: str) -> str:
    """Describe the need for a reset or a reboot. The command has the UUID, because a container renumbers the GPUs."""
    reset = f"run nvidia-smi --gpu-reset -i {uuid}" if uuid else "reset the GPU"
    fix = reset if action == "reset" else "reboot the host"
    return f"the driver reports that GPU {gpu} needs a {action}; {fix}"


def parse_recovery(value: str) -> str:
    """Return ``reset`` or ``reboot`` if a GPU's recovery action is known to mean that, or else an empty string."""
    found = _RECOVERY.fullmatch(value.strip("[] ").lower())
    return found[1] if found else ""


def _nvidia_gpu(line: str) -> Gpu | None:
    cells = [cell.strip() for cell in line.split(",")]
    if len(cells) not in (4, 5, 6, 7):
        return None

    # The queries for older drivers lack the last columns.
    index, uuid, name, memory, capability, mig_mode, recovery = [*cells, "", "", ""][:7]
    # In place of a value there may be a reason in brackets: [N/A], [Unknown Error], [GPU is lost].
    if not re.fullmatch(r"[0-9]{1,2}", index) or not name or name.startswith("["):
        return None

    arch = _parse_capability(capability)
    label = _format_label(name, "NVIDIA", _parse_number(memory), arch.replace("sm", "sm_"))
    known_uuid = uuid if re.fullmatch(r"GPU-[0-9A-Za-z-]{1,80}", uuid) else ""
    mig_instances = () if mig_mode == "Enabled" else None

    action = parse_recovery(recovery)
    fault = describe_recovery(index, known_uuid, action) if action else ""
    return Gpu(int(index), known_uuid, label, arch, mig_instances, fault)


def _parse_capability(text: str) -> str:
    """Return the architecture of a compute capability, such as ``sm90`` for 9.0, or else an empty string."""
    found = re.fullmatch(r"(?P<major>[0-9]{1,3})\.(?P<minor>[0-9]{1,2})", text)
    return f"sm{found['major']}{found['minor']}" if found else ""


def parse_mig_instances(text: str) -> dict[int, tuple[str, ...]]:
    """Return the MIG UUIDs in the output of ``nvidia-smi -L``, by GPU index."""
    blocks = re.findall(r"^GPU ([0-9]{1,2}):.*((?:\n[ \t].*)*)", text, re.MULTILINE)
    return {int(index): tuple(re.findall(r"UUID: (MIG-[0-9A-Za-z/-]{1,100})", lines)) for index, lines in blocks}


def _find_json(text: str, openers: str) -> object:
    """Return the first JSON value that starts with one of ``openers``, skipping warnings that contain brackets."""
    for begin in islice(re.finditer(f"[{re.escape(openers)}]", text), MAX_BRACKETS):
        with suppress(ValueError, RecursionError):
            return cast(object, json.JSONDecoder().raw_decode(text, begin.start())[0])
    return None


def parse_amd(text: str) -> list[Gpu]:
    """Parse rocm-smi's JSON and return the GPUs in HIP order."""
    cards = _as_dict(_find_json(text, "{"))
    found: dict[int, Mapping[str, str]] = {}
    for card, fields in cards.items():
        number = re.fullmatch(r"card([0-9]{1,2})", card)
        if number is not None and isinstance(fields, dict):
            # Key capitalization varies between versions.
            found[int(number[1])] = {key.lower(): str(value).strip() for key, value in fields.items()}
    return _amd_gpus(found)


def parse_amd_smi(static: str, listed: str) -> list[Gpu]:
    """Parse the JSON of ``amd-smi static`` and ``amd-smi list``. Use HIP's GPU order if ``listed`` has node IDs."""
    nodes = {number: gpu.get("node_id") for number, gpu in _by_number(listed).items()}
    found: dict[int, Mapping[str, str]] = {}
    for number, gpu in _by_number(static).items():
        asic = _as_dict(gpu.get("asic"))
        vram = _as_dict(_as_dict(gpu.get("vram")).get("size"))
        mib = _parse_number(str(vram.get("value"))) if vram.get("unit") == "MB" else None
        fields = {
            "card series": asic.get("market_name", ""),
            "unique id": asic.get("asic_serial", ""),
            "gfx version": asic.get("target_graphics_version", ""),
            "vram total memory (b)": "" if mib is None else int(mib) << 20,
            "node id": nodes.get(number, ""),
        }
        found[number] = {key: str(value).strip() for key, value in fields.items() if isinstance(value, str | int)}
    return _amd_gpus(found)


def _by_number(text: str) -> dict[int, Mapping[str, object]]:
    """Index amd-smi's entries by GPU. Since ROCm 7, the list is wrapped in an object."""
    value = _find_json(text, "[{")
    entries = value if isinstance(value, list) else _as_dict(value).get("gpu_data")
    if not isinstance(entries, list):
        return {}

    found = {}
    for entry in map(_as_dict, entries):
        number = entry.get("gpu")
        if type(number) is int and 0 <= number < 100:
            found[number] = entry
    return found


def _as_dict(value: object) -> Mapping[str, object]:
    return value if isinstance(value, dict) else {}


def _amd_gpus(found: Mapping[int, Mapping[str, str]]) -> list[Gpu]:
    """Return the GPUs in HIP order if each has its own node ID. ``found`` has rocm-smi's fields by card number."""
    by_node = {}
    for fields in found.values():
        node = fields.get("node id", "")
        if re.fullmatch(r"[0-9]{1,4}", node):
            by_node[int(node)] = fields

    if len(by_node) == len(found):
        # HIP and ROCR order GPUs by kernel node ID, which can differ from the card order.
        return [_amd_gpu(index, by_node[node_id]) for index, node_id in enumerate(sorted(by_node))]
    return [_amd_gpu(card, found[card]) for card in sorted(found)]


def _amd_gpu(index: int, fields: Mapping[str, str]) -> Gpu:
    # The tool prints a hexadecimal ID or a placeholder for an unknown name.
    names = (fields.get(key, "") for key in ("card series", "device name", "card model", "card sku"))
    name = next((name for name in names if name not in ("", "N/A", "unknown") and not _HEX_ID.fullmatch(name)), "GPU")

    unique = fields.get("unique id", "")
    # The tool drops leading zeros, but the ROCm runtime requires all 16 digits.
    uuid = f"GPU-{unique[2:].lower():0>16}" if _HEX_ID.fullmatch(unique) and len(unique) <= 18 else ""

    total_bytes = _parse_number(fields.get("vram total memory (b)", ""))
    mib = total_bytes / (1 << 20) if total_bytes else None
    arch = _parse_gfx(fields.get("gfx version", ""))
    return Gpu(index, uuid, _format_label(name, "AMD", mib, arch), arch)


def _parse_gfx(text: str) -> str:
    """Normalize an architecture name. ROCm 6.0 prints the last digit in decimal: gfx9010 for gfx90a."""
    decimal = re.fullmatch(r"gfx90(1[0-5])", text)
    text = f"gfx90{int(decimal[1]):x}" if decimal else text
    return text if re.fullmatch(r"gfx[0-9][0-9a-f]{2,5}", text) else ""
