"""Finds the CPUs that share a NUMA node with each NVIDIA GPU."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from flodl_tw.agent.gpu.detection import NVIDIA, TOOL_TIMEOUT_SECS, Tool

PCI_DEVICES: Final = Path("/sys/bus/pci/devices")


def get_usable_cpus() -> set[int]:
    """Return this process's CPU affinity, or all CPUs if it cannot be read."""
    try:
        return os.sched_getaffinity(0)
    except (OSError, AttributeError):
        return set(range(os.cpu_count() or 1))


def find_local_cpus(environ: Mapping[str, str], devices: Path = PCI_DEVICES) -> dict[str, frozenset[int]]:
    """Map each GPU's index and UUID to the CPUs on its NUMA node, if known, that this process may use."""
    program, output_format = NVIDIA[:2]
    tool = Tool((program, output_format, "--query-gpu=index,uuid,pci.bus_id"), environ)
    found = {}
    for line in tool.read_output(time.monotonic() + TOOL_TIMEOUT_SECS).splitlines():
        with suppress(ValueError, OSError):
            index, uuid, bus_id = map(str.strip, line.split(","))
            # nvidia-smi prints the PCI domain with eight digits, and sysfs with four.
            domain, _, slot = bus_id.lower().partition(":")
            text = (devices / f"{int(domain, 16):04x}:{slot}" / "local_cpulist").read_text()
            found[index] = found[uuid] = _parse_cpu_list(text) & get_usable_cpus()
    return found


def _parse_cpu_list(text: str) -> frozenset[int]:
    """Return the CPUs in a list such as ``0-3,8``."""
    spans = [span.split("-") for span in text.split(",")]
    return frozenset(cpu for span in spans for cpu in range(int(span[0]), int(span[-1]) + 1))
