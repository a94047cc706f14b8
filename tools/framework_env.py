"""Build two environments with training frameworks for tests and benchmarks.

The first has transformers, accelerate, Lightning and torchvision. The extended one adds DeepSpeed and Hydra, which the
others would import if they found them, and LightningCLI's parser. Both share the files of the newest torch of
``torch_env.py`` through hard links. The exit status is 1 if a build fails.

usage: python -m tools.framework_env
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

from tools import torch_env
from tools.torch_env import NEWEST, BuildError

DIRECTORY = torch_env.CACHE / f"frameworks-{NEWEST}"
REQUIREMENTS = """
accelerate==1.16.0 lightning==2.6.6 torchvision==0.29.2 transformers==5.27.1

annotated-doc==0.0.7 annotated-types==0.9.0 anyio==4.17.0 click==8.5.1 filelock==4.7.0 fsspec==2026.9.0 h11==0.16.0
httpcore2==2.18.5 httpx2==2.18.5 huggingface-hub==2.9.0 idna==3.22 jinja2==3.1.6 kernels==0.19.3
lightning-utilities==0.15.3 markdown-it-py==4.4.0 markupsafe==3.0.4 mdurl==0.1.2 networkx==3.7 packaging==26.4
pillow==13.1.0 psutil==7.2.2 pydantic==2.14.4 pydantic-core==2.50.5 pygments==2.21.1 pyyaml==6.0.5 regex==2027.1.7
rich==15.0.0 safetensors==0.8.0 shellingham==1.5.4 tokenizers==0.23.3 tomlkit==0.15.3 torchmetrics==1.9.0 tqdm==4.70.2
truststore==0.10.5 typer==0.37.1 typing-inspection==0.4.5
"""
"""The frameworks, then their dependencies. pip's resolver would add the CUDA wheels."""
if sys.version_info >= (3, 14):
    # These Pythons do not fork loader workers, so the manual tells users to install py-spy for their stacks.
    REQUIREMENTS += "py-spy==0.4.4\n"
SMOKE_TEST = """
import accelerate, lightning, torch, torchvision
import torch.distributed.checkpoint, torch.distributed.fsdp, torch.distributed.pipelining, torch.distributed.run
from transformers import GPT2Config, GPT2LMHeadModel, Trainer
tokens = torch.ones(1, 4, dtype=torch.long)
GPT2LMHeadModel(GPT2Config(n_embd=8, n_layer=1, n_head=1))(tokens, labels=tokens).loss.backward()
torchvision.transforms.CenterCrop(2)(torch.ones(3, 4, 4))
"""
"""Also writes the bytecode of the modules that jobs import, which are a small part of those installed."""
EXTENDED_DIRECTORY = torch_env.CACHE / f"frameworks-extended-{NEWEST}"
EXTENDED_REQUIREMENTS = """
deepspeed==0.20.4 hydra-core==1.3.8 jsonargparse==4.55.0

antlr4-python3-runtime==4.9.3 docstring-parser==0.18.0 einops==0.8.2 hjson==3.1.0 msgpack==1.2.4 ninja==1.13.2
omegaconf==2.3.1 py-cpuinfo==9.0.0 setuptools==84.2.1 typeshed-client==2.16.0
"""
"""PyPI has only the source of DeepSpeed and ANTLR. Installing them compiles nothing."""
EXTENDED_SMOKE_TEST = "import deepspeed.launcher.runner, hydra, torch._dynamo, torch.utils.cpp_extension"


def ensure_environment() -> Path:
    """Return the first environment's interpreter, building it if needed. Raise BuildError on failure."""
    torch_env.ensure_environment(NEWEST)
    return build_if_outdated(DIRECTORY, REQUIREMENTS, build)


def ensure_extended_environment() -> Path:
    """Return the extended environment's interpreter, building it if needed. Raise BuildError on failure."""
    ensure_environment()
    return build_if_outdated(EXTENDED_DIRECTORY, REQUIREMENTS + EXTENDED_REQUIREMENTS, build_extended)


def build_if_outdated(directory: Path, requirements: str, builder: Callable[[], None]) -> Path:
    """Call ``builder`` unless ``directory`` has these requirements. Return its interpreter."""
    marker, recipe = directory / "complete", torch_env.recipe(NEWEST) + requirements
    with torch_env.build_lock(directory.name):
        if not marker.exists() or marker.read_text() != recipe:
            print(f"building an environment with training frameworks at {directory}, once", flush=True)
            builder()
            marker.write_text(recipe)
    return directory / "bin" / "python"


def build() -> None:
    """Replace the first environment with a new one, and test it."""
    steps = torch_env.Steps()
    python = create(steps, DIRECTORY, torch_env.get_directory(NEWEST), "--only-binary=:all:", *REQUIREMENTS.split())
    steps.run("smoke test and bytecode", python, "-I", "-W", "ignore", "-c", SMOKE_TEST)


def build_extended() -> None:
    """Replace the extended environment with a new one, and test it."""
    steps = torch_env.Steps()
    python = create(steps, EXTENDED_DIRECTORY, DIRECTORY, *EXTENDED_REQUIREMENTS.split())
    steps.run("smoke test and bytecode", python, "-I", "-W", "ignore", "-c", EXTENDED_SMOKE_TEST)


def create(steps: torch_env.Steps, directory: Path, base: Path, *pip_arguments: str) -> str:
    """Create an environment that adds packages to those of ``base``. Return its interpreter."""
    python = str(directory / "bin" / "python")
    steps.run("venv creation", sys.executable, "-m", "venv", "--clear", "--without-pip", str(directory))
    pip = (sys.executable, "-m", "pip", "--python", python, "install", "--quiet", "--disable-pip-version-check")
    steps.run("pip install", *pip, "--no-deps", "--no-compile", *pip_arguments)
    # Unlike a .pth file, links keep new bytecode out of the base environment.
    shutil.copytree(base / "lib", directory / "lib", copy_function=os.link, dirs_exist_ok=True)
    return python


if __name__ == "__main__":
    try:
        print(f"frameworks: {ensure_environment()}")
        print(f"with DeepSpeed and Hydra: {ensure_extended_environment()}")
    except (BuildError, OSError) as error:
        sys.exit(f"no environment with training frameworks: {error}")
