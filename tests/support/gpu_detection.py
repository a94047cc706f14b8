"""A base class for tests of GPU detection."""

from __future__ import annotations

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from flodl_tw.agent.gpu import detection
from flodl_tw.agent.gpu.detection import GpuProbe
from flodl_tw.agent.gpu.devices import Inventory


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
