"""A vendor's tool that hangs delays GPU detection only until the timeout."""

from __future__ import annotations

import ctypes
import json
import os
import select
import time
from pathlib import Path

from flodl_tw.agent.gpu.detection import GpuProbe
from flodl_tw.agent.gpu.devices import Inventory
from tests.support.gpu_detection import H100, H100_ROW, MI300, MI300_GPU, TIMED_OUT, ProbeTestCase

SYS_PIDFD_OPEN = 434


class ProcessHandle:
    def __init__(self, pid: int) -> None:
        self.pid = pid
        # conda-forge's Python has no os.pidfd_open().
        self._fd = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
        if self._fd < 0:
            raise OSError(ctypes.get_errno(), "pidfd_open failed")

    def has_exited(self, within: float) -> bool:
        """Return whether the process exits within the timeout."""
        return bool(select.select([self._fd], [], [], within)[0])

    def close(self) -> None:
        os.close(self._fd)


class HungToolTests(ProbeTestCase):
    def create_hanging_tool(self, name: str) -> Path:
        pid_fifo = self.directory / f"{name}.pids"
        os.mkfifo(pid_fifo)
        self.tool(name, "sleep 1000 &", f'echo $$ $! >"{pid_fifo}"', "trap '' TERM INT HUP", "wait", "wait")
        return pid_fifo

    def wait_for_tool(self, pid_fifo: Path) -> list[ProcessHandle]:
        """Wait for the tool and its child to start, and return their handles."""
        watched = [ProcessHandle(int(pid)) for pid in pid_fifo.read_text().split()]
        for one in watched:
            self.addCleanup(one.close)
        self.assertEqual([one.has_exited(0) for one in watched], [False, False])
        return watched

    def finish_probe(self, pid_fifo: Path, probe: GpuProbe, timeout: float) -> Inventory:
        watched = self.wait_for_tool(pid_fifo)
        inventory = probe.inventory(self.logged.append, timeout)
        self.assertFalse(Path(f"/proc/{watched[0].pid}").exists(), "the tool is a zombie")
        self.assertEqual([one.has_exited(10) for one in watched], [True, True])
        return inventory

    def test_hung_tool_and_children_are_killed_at_timeout(self) -> None:
        pid_fifo = self.create_hanging_tool("nvidia-smi")
        before = time.monotonic()
        inventory = self.finish_probe(pid_fifo, GpuProbe(self.environ), 0.05)
        self.assertLess(time.monotonic() - before, 5)
        self.assert_no_gpus(inventory, TIMED_OUT, timed_out=True)

    def test_other_tool_result_is_used_after_timeout(self) -> None:
        pid_fifo = self.create_hanging_tool("nvidia-smi")
        done = self.directory / "done"
        os.mkfifo(done)
        self.create_printing_tool("rocm-smi", json.dumps({"card0": MI300}), f'exec cat "{done}"')
        probe = GpuProbe(self.environ)
        done.write_text("")
        self.assertEqual(self.finish_probe(pid_fifo, probe, 1.0).gpus, (MI300_GPU,))

    def test_unneeded_tool_is_not_awaited(self) -> None:
        pid_fifo = self.create_hanging_tool("rocm-smi")
        self.create_printing_tool("nvidia-smi", H100_ROW)
        self.assertEqual(self.finish_probe(pid_fifo, GpuProbe(self.environ), 1000), Inventory("NVIDIA", (H100,)))

    def test_retry_shares_original_timeout(self) -> None:
        self.tool(
            "nvidia-smi",
            'case "$*" in',
            "*compute_cap*) echo 'Field \"compute_cap\" is not a valid field to query.'; exit 2;;",
            "esac",
            "exec sleep 1000",
        )
        before = time.monotonic()
        inventory = self.inventory(1.0)
        self.assertLess(time.monotonic() - before, 5)
        self.assert_no_gpus(inventory, TIMED_OUT, timed_out=True)

    def test_close_kills_running_tools(self) -> None:
        pid_fifo = self.create_hanging_tool("nvidia-smi")
        probe = GpuProbe(self.environ)
        watched = self.wait_for_tool(pid_fifo)
        probe.close()
        self.assertEqual([one.has_exited(10) for one in watched], [True, True])
