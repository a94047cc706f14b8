"""Builds the simulated device, ``device.c``, and configures processes to load it."""

from __future__ import annotations

import hashlib
import tempfile
from pathlib import Path

from tools.torch_env import CACHE, Steps

SOURCE = Path(__file__).with_name("device.c")
PROGRAMS = Path(__file__).with_name("programs")
SONAME = "libcuda.so.1"
"""torch opens the driver by this name, and gets the preloaded library."""


def ensure_library() -> Path:
    """Return the cached library, compiling it with gcc if the source has changed."""
    library = CACHE / "simulated-device" / hashlib.sha256(SOURCE.read_bytes()).hexdigest()[:16] / SONAME
    if not library.exists():
        library.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=library.parent) as directory:
            part = Path(directory, SONAME)
            flags = ("-std=gnu23", "-shared", "-fPIC", "-O1", "-pthread", f"-Wl,-soname,{SONAME}")
            Steps().run("simulated device", "gcc", *flags, "-o", str(part), str(SOURCE))
            part.replace(library)
    return library


def get_environ(directory: Path, devices: int = 8) -> dict[str, str]:
    """Return the variables that load the device and let programs import ``simulated_device``.

    ``directory`` receives the flight recorder's dumps and the markers of ``list_initialized``.
    """
    return {
        "LD_PRELOAD": str(ensure_library()),
        "PYTHONPATH": str(PROGRAMS),
        "SIMULATED_CUDA_DEVICES": str(devices),
        "SIMULATED_CUDA_MARKERS": str(directory),
        "TORCH_NCCL_DEBUG_INFO_TEMP_FILE": str(directory / "flight-recorder-"),
    }


def list_initialized(directory: Path) -> set[int]:
    """Return the PIDs of the processes that have initialized CUDA, if only by counting devices."""
    return {int(path.name.removeprefix("cuda-")) for path in directory.glob("cuda-*")}
