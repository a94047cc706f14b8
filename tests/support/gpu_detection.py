"""A base class for tests of GPU detection."""

from __future__ import annotations

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from flodl_tw.agent.gpu import detection
from flodl_tw.agent.gpu.detection import PIPE_BYTES, GpuProbe
from flodl_tw.agent.gpu.devices import Gpu, Inventory

UUID = "GPU-8932f937-d72c-4106-c12f-20bd9faed9f6"
H100_ROW = f"0, {UUID}, NVIDIA H100 80GB HBM3, 81559, 9.0"
H100 = Gpu(0, UUID, "NVIDIA H100 80GB HBM3 (80GB, sm_90)", "sm90")
TIMED_OUT = f"nvidia-smi timed out.* {PIPE_BYTES} bytes"
MI300 = {
    "Unique ID": "0x18f0d4b5a1c2e3f4",
    "VRAM Total Memory (B)": "206141652992",
    "VRAM Total Used Memory (B)": "297652224",
    "Card Series": "AMD Instinct MI300X OAM",
    "Card Model": "0x74a1",
    "Card Vendor": "Advanced Micro Devices, Inc. [AMD/ATI]",
    "Card SKU": "M3000100",
    "Node ID": "2",
    "GFX Version": "gfx942",
}
MI300_GPU = Gpu(0, "GPU-18f0d4b5a1c2e3f4", "AMD Instinct MI300X OAM (192GB, gfx942)", "gfx942")


class ProbeTestCase(unittest.TestCase):
    """Provides a PATH that contains only the fake tools that a test creates."""

    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)
        self.environ = {"PATH": directory.name, "SYSTEM": os.environ["PATH"]}
        self.logged: list[str] = []
        # Ignore any real tools and driver on this machine.
        patcher = mock.patch.multiple(detection, TOOL_DIRS=(), DRIVER_VERSION=self.directory / "no-driver")
        patcher.start()
        self.addCleanup(patcher.stop)

    def tool(self, name: str, *lines: str) -> None:
        script = self.directory / name
        script.write_text("\n".join(['#!/bin/sh\nPATH="$SYSTEM"', *lines, ""]))
        script.chmod(0o755)

    def create_printing_tool(self, name: str, text: str, *lines: str) -> None:
        """Create a tool that prints ``text`` and then runs the shell commands in ``lines``."""
        (self.directory / f"{name}.out").write_text(text)
        self.tool(name, f'cat "{self.directory}/{name}.out"', *lines)

    def inventory(self, timeout: float = 30.0) -> Inventory:
        return GpuProbe(self.environ).inventory(self.logged.append, timeout)

    def assert_no_gpus(self, inventory: Inventory, note_pattern: str, **flags: bool) -> None:
        (note,) = inventory.notes
        self.assertRegex(note, note_pattern)
        self.assertEqual(inventory, Inventory(None, (), (note,), **flags))
