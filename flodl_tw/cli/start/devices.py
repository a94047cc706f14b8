"""The device sources of ``join``, ``run`` and flodl's configuration. ``launch/ranks.py`` has that of ``launch``."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

from flodl_tw.agent.gpu.detection import GpuProbe
from flodl_tw.agent.gpu.devices import (
    DeviceSelection,
    Inventory,
    ToolError,
    select_by_index,
    select_cpu_devices,
    select_devices,
)
from flodl_tw.config import command_options as opt
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.errors import TemporaryError


def start_probe(options: OptionReader, environ: Mapping[str, str]) -> GpuProbe | None:
    """Start GPU detection, unless the ranks are CPU-only and so must not wait for a driver."""
    return None if options[opt.NPROC] is not None and options[opt.DEVICES] is None else GpuProbe(environ)


class OptionDevices:
    """The devices that ``--devices`` and ``--nproc`` ask for. ``probe`` comes from ``start_probe``."""

    def __init__(self, options: OptionReader, environ: Mapping[str, str], probe: GpuProbe | None) -> None:
        self._options = options
        self._environ = environ
        self._probe = probe

    def select(self, log: Callable[[str], None]) -> DeviceSelection:
        return self._select(self._probe, log)

    def select_again(self) -> DeviceSelection:
        return self._select(start_probe(self._options, self._environ), lambda line: None)

    def _select(self, probe: GpuProbe | None, log: Callable[[str], None]) -> DeviceSelection:
        # Imported here so that the probe starts first.
        from flodl_tw.agent.gpu.advice import check_device_order
        from flodl_tw.agent.gpu.visibility import distribute_devices

        options = self._options
        environ = self._environ
        nproc = options[opt.NPROC]
        # --nproc overrides devices that come from a file.
        if probe is None or (nproc is not None and options.is_from_file(opt.DEVICES)):
            return select_cpu_devices(nproc or 1)

        inventory = probe.inventory(log)
        choice = select_devices(options[opt.DEVICES], inventory, environ, source=options.source(opt.DEVICES))
        choice = replace(choice, notes=(*choice.notes, *check_device_order(inventory, environ)))
        return choice if nproc is None else replace(choice, devices=distribute_devices(choice.devices, nproc))


class FlodlDevices:
    """The ``local_devices`` of fdl or a cluster file: physical indexes, or None for all GPUs.

    A host without GPUs may list numbers too, and gets a CPU-only rank for each.
    """

    def __init__(self, numbers: Sequence[int] | None, environ: Mapping[str, str], probe: GpuProbe) -> None:
        self._numbers = numbers
        self._environ = environ
        self._probe = probe
        self._detected: set[int] = set()
        """The listed numbers that were GPUs at startup."""

    def select(self, log: Callable[[str], None]) -> DeviceSelection:
        choice = self._select(self._probe.inventory(log))
        self._detected = {device.number for device in choice.devices if device.label}
        return choice

    def select_again(self) -> DeviceSelection:
        return self._select(GpuProbe(self._environ).inventory(lambda line: None))

    def _select(self, inventory: Inventory) -> DeviceSelection:
        if self._numbers is None:
            cpu_option = "a list of numbers"
            return select_devices(None, inventory, self._environ, source="local_devices", cpu_option=cpu_option)

        # select_by_index() would turn a GPU that is lost or missing into a CPU-only rank.
        gpus = [number for number in self._numbers if number < len(inventory.gpus) + len(inventory.lost)]
        if inventory.lost and gpus:
            # This raises TemporaryError if the loss affects one of them.
            select_devices(",".join(map(str, gpus)), inventory, {}, source="local_devices")

        if missing := self._detected - {gpu.index for gpu in inventory.gpus}:
            reason = "; ".join(inventory.notes) or "the GPU tools do not list it"
            error = ToolError if inventory.has_tool_error else TemporaryError
            raise error(f"GPU {min(missing)} is no longer available: {reason}; check the driver")
        return select_by_index(self._numbers, inventory)
