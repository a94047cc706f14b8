"""Provides the interpreters in which the ranks run."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tools import framework_env, torch_env
from tools.conda import ensure_python, run
from tools.requirements import ROOT
from tools.torch_env import CACHE, NEWEST, BuildError

OTHER_PYTHONS = ("3.12", "3.14")
BUILD = """
import pathlib, sys
from tools import framework_env
pathlib.Path(sys.argv[1]).write_text(str(framework_env.ensure_environment()))
"""


def ensure_interpreter(torch_version: str) -> Path:
    """Return an interpreter of this Python with that torch. The newest torch comes with the frameworks."""
    if torch_version == NEWEST:
        return framework_env.ensure_environment()
    return torch_env.ensure_environment(torch_version)


def ensure_other_interpreter(python_version: str) -> Path:
    """Return conda-forge's Python with the newest torch and the frameworks. Raise BuildError on failure."""
    # The directories of the torch environments do not name the Python, so each Python needs its own cache.
    cache = CACHE / "ranks" / python_version
    result = cache / "interpreter"
    try:
        base = ensure_python(cache / "python", f"python={python_version}", "pip")
        run(base, "-c", BUILD, result, directory=ROOT, XDG_CACHE_HOME=str(cache))
        return Path(result.read_text())
    except (OSError, subprocess.SubprocessError) as error:
        raise BuildError(f"no environment with Python {python_version}: {error}") from None
