"""Build an environment with one release of transformers, for the tests of the corrections to Trainer.

It extends a torch of ``torch_env.py``. Old releases get the oldest one, because they do not run on the newest Python.
pip chooses the release's dependencies. The exit status is 1 if a build fails.

usage: python -m tools.trainer_env [RELEASE...]
"""

from __future__ import annotations

import os
import shutil
import sys
from functools import partial
from pathlib import Path

from tools import framework_env, torch_env
from tools.torch_env import NEWEST, OLDEST, BuildError

OLD_RELEASE = "4.55.4"
"""Ordinary CI tests this one. It has the faults that 4.57 has fixed, and that of the accelerate beside it."""
UNRECOGNIZED_RELEASE = "4.45.2"
"""The last one whose Trainer flodl-tw leaves alone."""
RELEASES = """
4.46.3 4.47.1 4.48.3 4.49.0 4.50.3 4.51.3 4.52.4 4.53.3 4.54.1 4.55.4 4.56.2 4.57.6 5.0.0 5.1.0 5.2.0 5.3.0 5.4.0 5.5.4
5.6.2 5.7.0 5.8.1 5.9.0 5.10.4 5.11.0 5.12.1 5.13.1 5.14.1 5.15.1 5.16.1 5.17.0 5.18.0 5.19.0 5.20.2 5.21.1 5.22.2
5.23.0 5.24.1 5.25.1 5.26.0 5.27.1
""".split()  # noqa: SIM905
"""The last patch release of each later minor version."""
ACCELERATE = {(4, 0): "1.4.0", (4, 52): "1.10.1", (5, 0): "1.12.0", (5, 17): "1.16.0"}
"""The accelerate of about the same age as transformers, from each of these versions on."""
NEEDS_NEW_TORCH_SINCE = (5, 10)
OTHER_REQUIREMENTS = ("psutil==7.2.2", "jinja2==3.1.6", "networkx==3.6.1")
SMOKE_TEST = "import torch.distributed.checkpoint; from transformers import GPT2LMHeadModel, Trainer"


def get_directory(release: str) -> Path:
    return torch_env.CACHE / f"transformers-{release}"


def ensure_environment(release: str) -> Path:
    """Return the interpreter, building the environment if needed. Raise BuildError on failure."""
    version = tuple(map(int, release.split(".")))
    torch = NEWEST if version >= NEEDS_NEW_TORCH_SINCE else OLDEST
    torch_env.ensure_environment(torch)

    accelerate = f"accelerate=={ACCELERATE[max(each for each in ACCELERATE if each <= version)]}"
    recipe = " ".join((torch_env.recipe(torch), accelerate, *OTHER_REQUIREMENTS))
    return framework_env.build_if_outdated(get_directory(release), recipe, partial(_build, release, torch, accelerate))


def _build(release: str, torch: str, accelerate: str) -> None:
    directory = get_directory(release)
    python = str(directory / "bin" / "python")
    steps = torch_env.Steps()
    base = torch_env.ensure_base_python(torch)
    steps.run("venv creation", base, "-m", "venv", "--clear", "--without-pip", str(directory))
    shutil.copytree(
        torch_env.get_directory(torch) / "lib", directory / "lib", copy_function=os.link, dirs_exist_ok=True
    )

    pip = (sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--no-compile", "--only-binary=:all:")
    steps.run("pip install", *pip, f"transformers=={release}", *OTHER_REQUIREMENTS)
    # pip's resolver would add the CUDA wheels.
    steps.run("accelerate", *pip, "--no-deps", accelerate)
    steps.run("smoke test and bytecode", python, "-I", "-W", "ignore", "-c", SMOKE_TEST)


if __name__ == "__main__":
    try:
        for name in sys.argv[1:] or [OLD_RELEASE]:
            print(f"transformers {name}: {ensure_environment(name)}")
    except (BuildError, OSError, ValueError) as error:
        sys.exit(f"no environment with that release of transformers: {error}")
