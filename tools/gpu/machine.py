"""The machine's GPUs and frameworks, and the environment in which a rank gets one of those GPUs."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROGRAMS = Path(__file__).resolve().with_name("programs")
HOSTS = 2
TIMEOUT_SECS = 120
SMI_QUERIES = (
    "--query-gpu=index,uuid,name,memory.total,compute_cap,mig.mode.current,gpu_recovery_action",
    "--query-gpu=index,uuid,pci.bus_id,ecc.errors.uncorrected.volatile.total,clocks_throttle_reasons.hw_slowdown,"
    "remapped_rows.failure,gpu_recovery_action",
    "--query-gpu=index,uuid,utilization.gpu,memory.used,memory.total,name",
    "--query-compute-apps=pid,gpu_uuid,used_memory,process_name",
)


class UnusableError(Exception):
    """No case can run on this machine."""


@dataclass(frozen=True)
class Machine:
    python: str
    """The ranks' interpreter."""
    device: str
    """One of ``cuda``, ``simulated`` and ``cpu``."""
    versions: Mapping[str, str]
    """The versions of Python, NCCL and the installed packages."""
    gpus: tuple[str, ...] = ()
    """The model of each visible GPU."""
    free_bytes: int = 0
    """The least free memory of the GPUs that the ranks use."""
    variables: Mapping[str, str] = field(default_factory=dict)

    @property
    def torch_version(self) -> tuple[int, ...]:
        return tuple(map(int, self.versions["torch"].split(".")[:2]))

    @property
    def ranks_per_gpu(self) -> int:
        return 1 if len(self.gpus) >= HOSTS else HOSTS

    def describe(self) -> str:
        versions = ", ".join(f"{name} {version}" for name, version in self.versions.items())
        return f"{', '.join(self.gpus) or 'CPU'}: {versions}"

    def get_variables(self, host: int, *, has_own_gpu: bool = True) -> dict[str, str]:
        """Return the variables of a host. Without ``has_own_gpu``, NCCL finds every rank on the first GPU."""
        mask = os.environ.get("CUDA_VISIBLE_DEVICES") or ",".join(map(str, range(HOSTS)))
        index = host if has_own_gpu and self.ranks_per_gpu == 1 else 0
        identity = host if has_own_gpu and self.ranks_per_gpu > 1 else 0
        return {
            "CUDA_VISIBLE_DEVICES": mask.split(",")[index],
            "NCCL_HOSTID": f"host-{identity}",
            "CHECKED_DEVICE": self.device,
            **self.variables,
        }


def inspect_machine(python: str, device: str, variables: Mapping[str, str]) -> Machine:
    """Ask an interpreter for its packages and GPUs. Raise UnusableError if it has no torch."""
    command = (python, str(PROGRAMS / "versions.py"))
    environ = {**os.environ, **variables}
    result = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=TIMEOUT_SECS)
    if result.returncode:
        reason = result.stderr.strip().rpartition("\n")[2]
        raise UnusableError(f"{python} cannot use torch ({reason}); activate your job's environment, or set PYTHON")

    found = json.loads(result.stdout.splitlines()[-1])
    return Machine(python, device, found["versions"], tuple(found["gpus"]), found["free_bytes"], variables)


def find_gpu_machine() -> Machine:
    """Return this machine. Raise UnusableError if it lacks a GPU, or if this Python lacks a package."""
    machine = inspect_machine(sys.executable, "cuda", {})
    if not machine.gpus:
        raise UnusableError(
            f"torch {machine.versions['torch']} finds no NVIDIA GPU; check the driver and CUDA_VISIBLE_DEVICES, "
            "or run `make gpu-stand-ins`, which needs none"
        )

    result = subprocess.run((sys.executable, "-c", "import flodl_tw.server"), cwd=ROOT, capture_output=True, text=True)
    if result.returncode:
        reason = result.stderr.strip().rpartition("\n")[2]
        raise UnusableError(f"{sys.executable} cannot run flodl-tw ({reason}); run `pip install .` first")
    return machine


def query_driver() -> str:
    """Return nvidia-smi's overview, and its answers to the queries that flodl-tw makes."""
    commands = [("nvidia-smi",), ("nvidia-smi", "-L")]
    commands += [("nvidia-smi", "--format=csv,noheader,nounits", query) for query in SMI_QUERIES]
    return "".join(f"$ {' '.join(command)}\n{_read_output(command)}\n" for command in commands)


def _read_output(command: tuple[str, ...]) -> str:
    try:
        result = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=TIMEOUT_SECS)
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"{error}\n"
    return result.stdout + result.stderr
