"""One host's simulated NVIDIA driver, as nvidia-smi shows it."""

import json
import os
import sys
import time
import zlib
from contextlib import suppress
from pathlib import Path

from flodl_tw.agent.gpu.detection import DRIVER_VERSION
from tests.loopback.process import until

NEEDS_RESET = {"gpu_recovery_action": "Reset", "ecc.errors.uncorrected.volatile.total": "1"}
LOST = {"lost": "fails"}
"""Every query fails with status 15."""
OMITTED = {"lost": "omits"}
"""An error line replaces the GPU's row, and the query succeeds. Newer drivers report a lost GPU in this way."""
UNREADABLE = dict.fromkeys((*NEEDS_RESET, "remapped_rows.failure", "memory.used", "utilization.gpu"), "[GPU is lost]")
"""The GPU is lost during a query, which prints its row with this text in place of each reading."""
HIDE_VERSION = f"""
import sys
def hide_version(event, arguments):
    if event == "open" and str(arguments[0]) == "{DRIVER_VERSION}":
        raise FileNotFoundError
sys.addaudithook(hide_version)
"""
"""If the machine's real driver is old, an agent that sees its version omits fields from its first query."""


class GpuDriver:
    """Installs nvidia-smi in a new ``directory``. With ``environ``, a command sees this driver and not a real one."""

    def __init__(self, directory, count=1):
        directory.mkdir(parents=True)
        (directory / "sitecustomize.py").write_text(HIDE_VERSION)
        self.path = os.pathsep.join([str(directory), os.environ.get("PATH", os.defpath)])
        self.environ = {"PATH": self.path, "PYTHONPATH": str(directory)}
        self._file = directory / "nvidia-smi.json"
        self._state = {"is_hung": False, "gpus": [_describe(index, directory) for index in range(count)]}
        self._save()
        tool = directory / "nvidia-smi"
        # A "#!" line cannot hold a path that is long or has a space.
        python = directory / "interpreter"
        python.symlink_to(os.path.realpath(sys.executable))
        tool.write_text(f"#!{python} -IS\n{Path(__file__).with_name('nvidia_smi.py').read_text()}")
        tool.chmod(0o755)

    def update(self, fields, index=0):
        self._state["gpus"][index].update(fields)
        self._save()

    def hang(self):
        self._state["is_hung"] = True
        self._save()

    def wait_until_idle(self):
        """Wait for the agent's queries at the start of a round. It takes an earlier fault for an old one."""
        until(lambda: not (self._is_busy() or time.sleep(0.2) or self._is_busy()), "nvidia-smi to exit")

    def _is_busy(self):
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):
                if bytes(self._file.with_suffix("")) in path.read_bytes():
                    return True
        return False

    def _save(self):
        part = self._file.with_suffix(".part")
        part.write_text(json.dumps(self._state))
        part.replace(self._file)


def get_bus(index):
    """Return a GPU's PCI address as the kernel log prints it."""
    return f"0000:{0x9B + index:02x}:00"


def _describe(index, directory):
    return {
        "index": str(index),
        "uuid": f"GPU-{zlib.crc32(bytes(directory)):08x}-bbbb-cccc-dddd-{index:012}",
        "name": "NVIDIA H100 80GB HBM3",
        "pci.bus_id": f"0000{get_bus(index).upper()}.0",
        "compute_cap": "9.0",
        "mig.mode.current": "Disabled",
        "memory.total": "81559",
        "memory.used": "3",
        "utilization.gpu": "0",
        "gpu_recovery_action": "None",
        "remapped_rows.failure": "No",
        "remapped_rows.pending": "No",
        "ecc.errors.uncorrected.volatile.total": "0",
        "clocks_throttle_reasons.hw_slowdown": "Not Active",
        "lost": "",
    }
