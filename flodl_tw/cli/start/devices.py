"""Selects a host's devices from ``--devices`` and ``--nproc``."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from flodl_tw.config import command_options as opt
from flodl_tw.config.reader import OptionReader

if TYPE_CHECKING:
    from flodl_tw.agent.gpu.detection import GpuProbe
    from flodl_tw.agent.gpu.devices import DeviceSelection


def start_probe(options: OptionReader, environ: Mapping[str, str]) -> GpuProbe | None:
    """Start GPU detection, unless the ranks are CPU-only and so must not wait for a driver."""
    from flodl_tw.agent.gpu.detection import GpuProbe

    return None if options[opt.NPROC] is not None and options[opt.DEVICES] is None else GpuProbe(environ)


def choose_devices(
    options: OptionReader, environ: Mapping[str, str], probe: GpuProbe | None, log: Callable[[str], None]
) -> DeviceSelection:
    from flodl_tw.agent.gpu.advice import check_device_order
    from flodl_tw.agent.gpu.devices import select_cpu_devices, select_devices
    from flodl_tw.agent.gpu.visibility import distribute_devices

    nproc = options[opt.NPROC]
    # --nproc overrides devices that come from a file.
    if probe is None or (nproc is not None and options.is_from_file(opt.DEVICES)):
        return select_cpu_devices(nproc or 1)
    inventory = probe.inventory(log)
    choice = select_devices(options[opt.DEVICES], inventory, environ, source=options.source(opt.DEVICES))
    choice = replace(choice, notes=(*choice.notes, *check_device_order(inventory, environ)))
    return choice if nproc is None else replace(choice, devices=distribute_devices(choice.devices, nproc))
