"""Detects GPUs and the NCCL version without importing torch or creating a CUDA context.

The tests are in ``tests/loopback/agent/test_gpu_detection.py``.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from flodl_tw.agent.gpu.devices import Gpu, Inventory
from flodl_tw.agent.gpu.smi_parsers import (
    clean,
    parse_amd,
    parse_amd_smi,
    parse_lost_gpus,
    parse_mig_instances,
    parse_nvidia,
)
from flodl_tw.util.process_limit import describe_spawn_error

PIPE_BYTES: Final = 256 * 1024
"""Pipe capacity, and so the maximum output. The largest hosts print tens of KiB."""
TOOL_TIMEOUT_SECS: Final = 60.0
"""Timeout for the vendor tools. After a cold boot, a driver can take 30 s to load."""
SLOW_WARNING_SECS: Final = 5.0
TOOL_DIRS: Final = ("/usr/bin", "/usr/local/bin", "/usr/lib/wsl/lib", "/usr/local/nvidia/bin", "/opt/rocm/bin")
"""Searched after PATH, which is incomplete in services, slim images and WSL."""
KILL_WAIT_SECS: Final = 0.5
"""Time to wait for a killed tool. One that is stuck in the driver is abandoned."""
# nvidia-smi's queries were checked against driver 580. Its exit statuses, rocm-smi and amd-smi have not been checked.
NVIDIA: Final = (
    "nvidia-smi",
    "--format=csv,noheader,nounits",
    "--query-gpu=index,uuid,name,memory.total,compute_cap,mig.mode.current",
)
NEW_NVIDIA: Final = (*NVIDIA[:2], f"{NVIDIA[2]},gpu_recovery_action")
"""Drivers before 570 reject this. Without persistence mode, every query loads the driver, so one must do."""
DRIVER_VERSION: Final = Path("/sys/module/nvidia/version")
OLD_NVIDIA: Final = (*NVIDIA[:2], "--query-gpu=index,uuid,name,memory.total")
"""Drivers older than 2021 reject any query that includes compute_cap."""
NVIDIA_LIST: Final = ("nvidia-smi", "-L")
INFOROM_STATUS: Final = 14
"""nvidia-smi's exit status for a corrupted infoROM. The output is still complete."""
LOST_STATUS: Final = 15
"""nvidia-smi's exit status if a GPU is lost. It may still list the others."""
AMD: Final = ("rocm-smi", "--showproductname", "--showmeminfo", "vram", "--showuniqueid", "--json")
AMD_SMI: Final = ("amd-smi", "static", "--asic", "--vram", "--json")
AMD_SMI_LIST: Final = ("amd-smi", "list", "--json")
"""amd-smi, the successor of rocm-smi, reports kernel node IDs in a separate command."""
PRIVATE_PREFIX: Final = "FLODL_"
"""Variables with this prefix are withheld from the tools, because some contain secrets."""

NO_TOOL: Final = "nvidia-smi, rocm-smi and amd-smi were not found on PATH or in the usual directories"
_GPU_LINE = re.compile("^(GPU )?[0-9]+[,:] ", re.MULTILINE)
"""Starts a GPU's line in nvidia-smi's CSV, or in the output of ``nvidia-smi -L``."""
_NCCL = re.compile(r"nvidia_nccl_cu[0-9]+-([0-9]{1,9})\.([0-9]{1,9})\.([0-9]{1,9})(?![0-9])")


def find_tool(name: str, environ: Mapping[str, str]) -> str | None:
    return shutil.which(name, path=os.pathsep.join((environ.get("PATH", os.defpath), *TOOL_DIRS)))


class Tool:
    """A running GPU tool, such as nvidia-smi. Its output is read after it exits, and so must fit in the pipe."""

    def __init__(self, argv: Sequence[str], environ: Mapping[str, str]) -> None:
        self.name = argv[0]
        self.error: str | None = None
        """Why the tool failed, or None if it succeeded or is not installed."""
        self.timed_out = False
        self.has_lost_gpu = False
        self._process: subprocess.Popen[bytes] | None = None

        found = find_tool(self.name, environ)
        if found is not None:
            try:
                self._process = subprocess.Popen(  # noqa: S603  found on the user's own PATH or the system's
                    [found, *argv[1:]],
                    stdin=subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    pipesize=PIPE_BYTES,
                    env={name: text for name, text in environ.items() if not name.startswith(PRIVATE_PREFIX)},
                    start_new_session=True,
                )
            except OSError as error:
                self.error = f"{self.name} cannot be run: {describe_spawn_error(error)}"

    @property
    def found(self) -> bool:
        return self._process is not None

    def is_slow(self) -> bool:
        """Wait up to ``SLOW_WARNING_SECS`` and return whether the tool is still running."""
        try:
            return self._process is not None and self._process.wait(SLOW_WARNING_SECS) is None
        except subprocess.TimeoutExpired:
            return True

    def read_output(self, deadline: float) -> str:
        """Wait until ``deadline`` and return the output, setting ``error`` on failure. Call only once."""
        if self._process is None:
            return ""

        try:
            status = self._process.wait(max(0.0, deadline - time.monotonic()))
            assert self._process.stdout is not None
            # A child of the tool may still have the other end open.
            os.set_blocking(self._process.stdout.fileno(), False)
            text = (self._process.stdout.read() or b"").decode("utf-8", "replace").strip()
        except subprocess.TimeoutExpired:
            self.timed_out = True
            self.error = f"{self.name} timed out or printed more than {PIPE_BYTES} bytes"
            return ""
        finally:
            self.close()

        is_usable = status == 0 or bool(_GPU_LINE.search(text))
        self.has_lost_gpu = is_usable and (status == LOST_STATUS or bool(parse_lost_gpus(text)))

        if status not in (0, INFOROM_STATUS) and not self.has_lost_gpu:
            self.error = self._describe_failure(status, text)
        elif not text:
            self.error = f"{self.name} printed nothing"
        return text

    def _describe_failure(self, status: int, output: str) -> str:
        cause = f"status {status}" if status > 0 else f"signal {-status}"
        detail = f": {clean(output.splitlines()[0])}" if output else ""
        return f"{self.name} failed with {cause}{detail}"

    def wait(self) -> int | None:
        """Return the exit status, or None if the tool did not start. This never returns if it is stuck in a driver."""
        return None if self._process is None else self._process.wait()

    def kill(self) -> None:
        if self._process is not None and self._process.returncode is None:
            with contextlib.suppress(OSError):
                os.killpg(self._process.pid, signal.SIGKILL)

    def close(self) -> None:
        if self._process is None:
            return
        if self._process.returncode is None:
            self.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(KILL_WAIT_SECS)
        if self._process.stdout is not None:
            self._process.stdout.close()


def run_tools(
    commands: Sequence[Sequence[str]], environ: Mapping[str, str], secs: float
) -> list[tuple[int | None, str]]:
    """Run tools in parallel, and return the exit status and output of each. Raise TimeoutError if the first hangs.

    Call this in a daemon thread. It outlasts a tool that survives SIGKILL, so that the caller starts no second one.
    """
    deadline = time.monotonic() + secs
    tools: list[Tool] = []

    def kill() -> None:
        for tool in tools:
            tool.kill()

    atexit.register(kill)
    try:
        tools.extend(Tool(command, environ) for command in commands)
        outputs = [tool.read_output(deadline) for tool in tools]
        results = [(tool.wait(), output) for tool, output in zip(tools, outputs, strict=True)]
    finally:
        atexit.unregister(kill)
    if tools[0].timed_out:
        raise TimeoutError(tools[0].error)
    return results


def _choose_nvidia_query() -> Sequence[str]:
    with contextlib.suppress(OSError, ValueError):
        if int(DRIVER_VERSION.read_text().partition(".")[0]) < 570:
            return NVIDIA
    return NEW_NVIDIA


def _describe_unparsed_line(text: str) -> str | None:
    """Quote the first line of nvidia-smi's CSV that is not a GPU, if there is one."""
    for line in text.split("\n"):
        if line.strip() and not parse_nvidia(line):
            return f"nvidia-smi printed {clean(line)!r}"
    return None


class GpuProbe:
    """The vendor tools, run in parallel with the agent's startup."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        self._environ = environ
        self._nvidia = Tool(_choose_nvidia_query(), environ)
        self._amd = Tool(AMD, environ)
        self._amd_list: Tool | None = None
        self._lost: tuple[str, ...] = ()
        if not self._amd.found:
            self._amd = Tool(AMD_SMI, environ)
            self._amd_list = Tool(AMD_SMI_LIST, environ)
        atexit.register(self.close)

    def close(self) -> None:
        atexit.unregister(self.close)
        self._nvidia.close()
        self._amd.close()
        if self._amd_list is not None:
            self._amd_list.close()

    def inventory(self, log: Callable[[str], None], timeout: float = TOOL_TIMEOUT_SECS) -> Inventory:
        """Return this machine's GPUs. Block for up to ``timeout`` seconds, plus ``KILL_WAIT_SECS`` per killed tool."""
        deadline = time.monotonic() + timeout
        notes: list[str] = []
        vendors = (("NVIDIA", self._nvidia, self._query_nvidia), ("AMD", self._amd, self._query_amd))

        try:
            for vendor, tool, query in vendors:
                if deadline - time.monotonic() > SLOW_WARNING_SECS and tool.is_slow():
                    log(f"{tool.name} is slow; waiting up to {timeout:g} s")
                gpus, note = query(deadline)
                if note is not None:
                    notes.append(note if gpus else f"{note}: no {vendor} GPU detected")
                if gpus:
                    return Inventory(vendor, tuple(gpus), tuple(notes), lost=self._lost)
        finally:
            self.close()
        return self._build_empty_inventory(notes)

    def _build_empty_inventory(self, notes: Sequence[str]) -> Inventory:
        """Return an inventory that says why neither vendor's tool has listed a GPU."""
        return Inventory(
            vendor=None,
            gpus=(),
            notes=tuple(notes) or (NO_TOOL,),
            has_no_tool=not (self._nvidia.found or self._amd.found),
            timed_out=self._nvidia.timed_out or self._amd.timed_out,
            has_failed=bool(self._nvidia.error or self._nvidia.has_lost_gpu or self._amd.error),
        )

    def _query_nvidia(self, deadline: float) -> tuple[list[Gpu], str | None]:
        """Return the GPUs and a note for the user, if any. Each further run of nvidia-smi replaces ``_nvidia``."""
        text = self._read_nvidia_csv(deadline)
        gpus = parse_nvidia(text)
        has_lost_gpu = self._nvidia.has_lost_gpu

        has_mig = any(gpu.mig_instances is not None for gpu in gpus)
        if has_mig and self._nvidia.error is None:
            gpus = self._add_mig_instances(gpus, deadline)

        if self._nvidia.error is not None:
            return [], self._nvidia.error
        if has_lost_gpu and gpus:
            self._lost = tuple(parse_lost_gpus(text)) or ("(not identified)",)
        return gpus, _describe_unparsed_line(text)

    def _read_nvidia_csv(self, deadline: float) -> str:
        """Return nvidia-smi's output. If the driver rejects a field, fall back to an older query."""
        text = self._nvidia.read_output(deadline)
        for rejected_field, older_query in (("gpu_recovery_action", NVIDIA), (r"compute_cap|mig\.mode", OLD_NVIDIA)):
            if re.search(rejected_field, text) and not parse_nvidia(text):
                self._nvidia = Tool(older_query, self._environ)
                text = self._nvidia.read_output(deadline)
        return text

    def _add_mig_instances(self, gpus: Sequence[Gpu], deadline: float) -> list[Gpu]:
        self._nvidia = Tool(NVIDIA_LIST, self._environ)
        instances = parse_mig_instances(self._nvidia.read_output(deadline))
        return [replace(gpu, mig_instances=instances.get(gpu.index) or gpu.mig_instances) for gpu in gpus]

    def _query_amd(self, deadline: float) -> tuple[list[Gpu], str | None]:
        text = self._amd.read_output(deadline)
        listed = None if self._amd_list is None else self._amd_list.read_output(deadline)
        gpus = parse_amd(text) if listed is None else parse_amd_smi(text, listed)

        # The tool fails if one field of one card is unavailable, but still prints the rest.
        if gpus:
            return gpus, None
        if self._amd.error:
            return [], self._amd.error
        if text:
            return [], f"{self._amd.name} printed {clean(text.splitlines()[0])!r}"
        return [], None


def installed_nccl(paths: Sequence[str]) -> tuple[int, int, int] | None:
    """Return the NCCL version installed next to torch on ``paths``, or None if it is missing or ambiguous."""
    for path in paths:
        directory = Path(path or ".")
        try:
            if not (directory / "torch" / "__init__.py").is_file():
                continue
            names = [entry.name for entry in directory.glob("nvidia_nccl_cu*.dist-info")]
        except OSError:
            continue

        versions = {match.groups() for name in names if (match := _NCCL.match(name))}
        if len(versions) == 1:
            major, minor, patch = (int(part) for part in versions.pop())
            return major, minor, patch
    return None
