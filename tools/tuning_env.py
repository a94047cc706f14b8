"""Build environments with fine-tuning tools that use transformers' Trainer, for the tests of ``--auto-resume``.

TRL's environments extend the first one of ``framework_env.py``. LLaMA-Factory, ms-swift and axolotl need older
libraries, so each has an environment of its own. Those libraries fail on newer Pythons, where these tools get
conda-forge's Python 3.13. The exit status is 1 if a build fails.

usage: python -m tools.tuning_env [trl] [trl-extended] [old-accelerate] [llamafactory] [swift] [axolotl]
"""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from tools import framework_env, torch_env
from tools.conda import ensure_python, run
from tools.requirements import ROOT
from tools.torch_env import NEWEST, BuildError

OLDER_PYTHON = "3.13"
OLDER_CACHE = torch_env.CACHE / "tuning" / OLDER_PYTHON
"""The directories of the environments do not name the Python, so it needs its own cache."""


@dataclass(frozen=True)
class Environment:
    name: str
    requirements: str
    """The tool and its libraries, then their dependencies. pip's resolver would add the CUDA wheels."""
    smoke_test: str
    extends_frameworks: bool = False
    source_packages: tuple[str, ...] = ()
    """The requirements that have no wheel on PyPI."""
    has_old_libraries: bool = False

    @property
    def needs_older_python(self) -> bool:
        return self.has_old_libraries and sys.version_info >= (3, 14)

    @property
    def directory(self) -> Path:
        cache = OLDER_CACHE / torch_env.CACHE.name if self.needs_older_python else torch_env.CACHE
        return cache / f"{self.name}-{NEWEST}"

    def ensure(self) -> Path:
        """Return the interpreter, building the environment if needed. Raise BuildError on failure."""
        if self.needs_older_python:
            return self._ensure_with_older_python()

        if self.extends_frameworks:
            framework_env.ensure_environment()
        else:
            torch_env.ensure_environment(NEWEST)
        inherited = framework_env.REQUIREMENTS if self.extends_frameworks else ""
        return framework_env.build_if_outdated(self.directory, inherited + self.requirements, self._build)

    def _ensure_with_older_python(self) -> Path:
        try:
            python = ensure_python(OLDER_CACHE / "python", f"python={OLDER_PYTHON}", "pip")
            run(python, "-m", "tools.tuning_env", self.name, directory=ROOT, XDG_CACHE_HOME=str(OLDER_CACHE))
        except (OSError, subprocess.SubprocessError) as error:
            raise BuildError(f"no environment with {self.name} on Python {OLDER_PYTHON}: {error}") from None
        return self.directory / "bin" / "python"

    def _build(self) -> None:
        steps = torch_env.Steps()
        base = framework_env.DIRECTORY if self.extends_frameworks else torch_env.get_directory(NEWEST)
        formats = ["--only-binary=:all:", *(f"--no-binary={name}" for name in self.source_packages)]
        python = framework_env.create(steps, self.directory, base, *formats, *self.requirements.split())
        steps.run("smoke test and bytecode", python, "-I", "-W", "ignore", "-c", self.smoke_test)


TRL = Environment(
    "trl",
    """
trl==1.21.1 datasets==5.3.0 peft==0.22.0

dill==0.4.1 multiprocess==0.70.19 pandas==3.1.2 pyarrow==27.0.0 python-dateutil==4.0.0 tzdata==2026.6 xxhash==4.1.0
""",
    "import peft, trl.scripts.sft; from transformers import LlamaForCausalLM; from trl import SFTTrainer",
    extends_frameworks=True,
)
TRL_EXTENDED = Environment(
    "trl-extended",
    f"bitsandbytes==0.51.0 {TRL.requirements} {framework_env.EXTENDED_REQUIREMENTS}",
    f"import bitsandbytes, deepspeed.launcher.runner, accelerate.commands.accelerate_cli; {TRL.smoke_test}",
    extends_frameworks=True,
    source_packages=("deepspeed", "antlr4-python3-runtime"),
)
"""Adds DeepSpeed and bitsandbytes, whose imports would slow down the other tests of TRL."""
OLD_ACCELERATE = Environment(
    "old-accelerate",
    framework_env.REQUIREMENTS.replace("accelerate==1.16.0", "accelerate==1.11.0")
    + framework_env.EXTENDED_REQUIREMENTS,
    "import accelerate.commands.accelerate_cli, deepspeed.launcher.runner; assert accelerate.__version__ == '1.11.0'",
    source_packages=TRL_EXTENDED.source_packages,
)
LLAMA_FACTORY = Environment(
    "llamafactory",
    """
llamafactory==0.9.5 accelerate==1.11.0 peft==0.18.1 torchdata==0.11.0 torchvision==0.29.2 trl==0.24.0

aiohappyeyeballs==2.7.1 aiohttp==3.14.5 aiosignal==1.4.0 annotated-doc==0.0.7 annotated-types==0.9.0 anyio==4.16.0
attrs==26.1.0 av==16.0.0 certifi==2026.10.19.post1 charset-normalizer==3.5.3 click==8.5.1 contourpy==1.4.0
cycler==0.12.1 datasets==4.0.0 dill==0.3.8 docstring-parser==0.18.0 einops==0.8.2 fastapi==0.170.1 filelock==4.7.0
fire==0.7.1 fonttools==4.69.1 frozenlist==1.8.0 fsspec==2025.3.0 h11==0.16.0 hf-xet==1.8.2 huggingface-hub==0.36.2
idna==3.22 jinja2==3.1.6 kiwisolver==1.5.1 markdown-it-py==4.4.0 markupsafe==3.0.4 matplotlib==3.11.2 mdurl==0.1.2
multidict==7.3.0 multiprocess==0.70.16 networkx==3.6.1 omegaconf==2.4.0 opentelemetry-api==1.46.2 packaging==26.4
pandas==3.1.2 pillow==13.0.0 propcache==0.5.4 protobuf==7.37.1 psutil==7.2.2 pyarrow==27.0.0 pydantic-core==2.50.5
pydantic==2.14.4 pygments==2.21.1 pyparsing==3.3.4 python-dateutil==4.0.0 pyyaml==6.0.5 regex==2026.12.31
requests==2.34.2 rich==15.0.0 safetensors==0.8.0 scipy==1.18.1 sentencepiece==0.2.3 shtab==1.14.2 sse-starlette==5.0.0
starlette==1.11.2 termcolor==3.4.0 tiktoken==0.14.0 tokenizers==0.22.2 tqdm==4.70.2 transformers==4.57.6
typing-inspection==0.4.5 tyro==0.8.14 tzdata==2026.6 urllib3==2.8.1 uvicorn==0.58.0 xxhash==4.1.0 yarl==1.25.1
""",
    "from transformers import LlamaForCausalLM, Trainer",
    has_old_libraries=True,
)
SWIFT = Environment(
    "swift",
    """
ms-swift==4.6.0 accelerate==1.16.0 peft==0.20.0 torchvision==0.29.2 trl==0.29.1

absl-py==2.5.1 addict==2.4.0 aiohappyeyeballs==2.7.1 aiohttp==3.14.5 aiosignal==1.4.0 annotated-doc==0.0.7
annotated-types==0.9.0 anyio==4.16.0 attrs==26.1.0 binpacking==2.0.1 certifi==2026.10.19.post1 cffi==2.1.1
charset-normalizer==3.5.3 click==8.5.1 cloudpickle==3.1.3 contourpy==1.4.0 cryptography==51.0.1 cycler==0.12.1
dacite==1.9.3 datasets==4.8.4 defusedxml==0.7.1 dill==0.4.1 einops==0.8.2 fastapi==0.170.1 filelock==4.7.0
fonttools==4.69.1 frozenlist==1.8.0 fsspec==2026.2.0 grpcio==1.86.1 h11==0.16.0 hf-xet==1.8.2 httpcore2==2.18.4
httpcore==1.0.9 httpx2==2.18.4 httpx==0.29.0 huggingface-hub==1.33.0 idna==3.22 jinja2==3.1.6 jiter==0.21.0
joblib==1.6.0 json-repair==0.64.11 kiwisolver==1.5.1 markdown-it-py==4.4.0 markdown==3.11.5 markupsafe==3.0.4
matplotlib==3.11.2 mdurl==0.1.2 modelscope-hub==0.5.1 modelscope==1.40.2 multidict==7.3.0 multiprocess==0.70.19
networkx==3.6.1 nltk==3.10.4 openai==3.76.1 opentelemetry-api==1.46.2 packaging==26.4 pandas==3.1.2 pillow==13.0.0
propcache==0.5.4 protobuf==7.37.1 psutil==7.2.2 pyarrow==27.0.0 pycparser==3.12 pydantic-core==2.50.5 pydantic==2.14.4
pygments==2.21.1 pyparsing==3.3.4 python-dateutil==4.0.0 pyyaml==6.0.5 regex==2026.12.31 requests==2.34.2 rich==15.0.0
rouge==1.0.1 safetensors==0.8.0 scipy==1.18.1 sentencepiece==0.2.3 setuptools==84.2.1 shellingham==1.5.4
simplejson==4.3.0 six==1.17.0 sniffio==1.3.1 sortedcontainers==2.4.0 starlette==1.11.2 tensorboard-data-server==0.7.2
tensorboard==2.22.0 tiktoken==0.14.0 tokenizers==0.23.3 tqdm==4.70.2 transformers==5.19.0 truststore==0.10.5
typer==0.30.3 typing-inspection==0.4.5 tzdata==2026.6 urllib3==2.8.1 uvicorn==0.58.0 werkzeug==3.1.9 xxhash==4.1.0
yarl==1.25.1 zstandard==0.26.0
""",
    "from transformers import LlamaForCausalLM, Trainer",
    has_old_libraries=True,
)
AXOLOTL = Environment(
    "axolotl",
    """
axolotl==0.21.0 accelerate==1.15.0 axolotl-contribs-lgpl==0.0.7 bitsandbytes==0.50.2 peft==0.21.2 torchao==0.18.0
trl==1.14.1

addict==2.4.0 aiohappyeyeballs==2.7.1 aiohttp==3.14.5 aiosignal==1.4.0 annotated-doc==0.0.7 annotated-types==0.9.0
anyio==4.17.0 attrs==26.1.0 backoff==2.2.1 certifi==2026.10.19.post1 charset-normalizer==3.5.3 click==8.5.1
colorama==0.4.6 cwevals==0.0.1b3 datasets==5.0.1 dill==0.4.1 distro==1.9.0 evaluate==0.4.1 fastcore==2.3.47
filelock==4.7.0 fire==0.7.1 frozenlist==1.8.0 fsspec==2025.10.0 h11==0.16.0 hf-xet==1.8.2 httpcore==1.0.9 httpx==0.29.0
huggingface-hub==1.33.0 idna==3.22 jinja2==3.1.6 llvmlite==0.50.0 markdown-it-py==4.4.0 markupsafe==3.0.4 mdurl==0.1.2
multidict==7.3.0 multiprocess==0.70.19 networkx==3.6.1 numba==0.68.1 opentelemetry-api==1.46.2
opentelemetry-exporter-otlp-proto-common==1.46.2 opentelemetry-proto==1.46.2 opentelemetry-sdk==1.46.2
opentelemetry-semantic-conventions==0.67b2 packaging==26.0 pandas==3.1.2 pillow==13.0.0 platformdirs==4.16.0
posthog==6.7.11 propcache==0.5.4 protobuf==7.37.1 psutil==7.2.2 pyarrow==27.0.0 pydantic-core==2.46.5 pydantic==2.13.5
pygments==2.21.1 python-dateutil==4.0.0 pyyaml==6.0.3 regex==2026.12.32 requests==2.34.2 responses==0.18.0 rich==15.0.0
safetensors==0.8.0 shellingham==1.5.4 six==1.17.0 sniffio==1.3.1 termcolor==3.4.0 tokenizers==0.23.3 tqdm==4.70.2
transformers==5.20.1 triton==3.9.0 typer==0.25.1 typing-inspection==0.4.5 tzdata==2026.6 urllib3==2.8.1 wandb==0.32.0
xxhash==4.1.0 yarl==1.25.1
""",
    # Importing axolotl's trainer would start its telemetry.
    "from transformers import LlamaForCausalLM, Trainer",
    has_old_libraries=True,
    source_packages=("axolotl-contribs-lgpl",),
)
"""Has only the libraries that supervised fine-tuning imports. axolotl declares support for torch up to 2.14."""
ENVIRONMENTS = {
    environment.name: environment for environment in (TRL, TRL_EXTENDED, OLD_ACCELERATE, LLAMA_FACTORY, SWIFT, AXOLOTL)
}

if __name__ == "__main__":
    if unknown := set(sys.argv[1:]) - ENVIRONMENTS.keys():
        sys.exit(f"unknown tool {min(unknown)!r}; choose from {', '.join(ENVIRONMENTS)}")
    try:
        for name in sys.argv[1:] or ENVIRONMENTS:
            print(f"{name}: {ENVIRONMENTS[name].ensure()}")
    except (BuildError, OSError) as error:
        sys.exit(f"no environment with fine-tuning tools: {error}")
