"""Create environments of conda-forge's packages, and run commands in them."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
from pathlib import Path

TIMEOUT_SECS = 3600


def ensure_python(prefix: Path, *specs: str) -> Path:
    """Return the interpreter of a conda environment with the packages ``specs``, such as ``python=3.11.7``.

    Replace the directory ``prefix`` unless an earlier call completed it with the same specs. Raise OSError if
    micromamba is missing, and SubprocessError if it fails.
    """
    prefix = prefix.absolute()
    marker = prefix / "complete"
    recipe = "\n".join(specs)
    prefix.parent.mkdir(parents=True, exist_ok=True)
    with prefix.with_name(f"{prefix.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not marker.exists() or marker.read_text() != recipe:
            shutil.rmtree(prefix, ignore_errors=True)
            options = ("--quiet", "--yes", "--override-channels", "--channel=conda-forge", f"--prefix={prefix}")
            run("micromamba", "create", *options, *specs, directory=prefix.parent)
            marker.write_text(recipe)
    return prefix / "bin" / "python"


def run(*command: str | Path, directory: Path, **variables: str) -> None:
    """Run a command without the caller's Python settings. Raise SubprocessError if it fails."""
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    environ |= {"PYTHONNOUSERSITE": "1", **variables}
    subprocess.run(command, cwd=directory, env=environ, check=True, timeout=TIMEOUT_SECS)
