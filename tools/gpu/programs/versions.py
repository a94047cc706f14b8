"""Print the versions of the installed packages, and the GPUs that torch finds, as JSON."""

import json
import platform
from contextlib import suppress
from importlib import metadata

import torch

versions = {"Python": platform.python_version(), "torch": torch.__version__}
count = torch.cuda.device_count() if torch.cuda.is_available() and torch.version.cuda else 0
if count:
    versions["NCCL"] = ".".join(map(str, torch.cuda.nccl.version()))
for name in ("transformers", "accelerate", "peft", "lightning"):
    with suppress(metadata.PackageNotFoundError):
        versions[name] = metadata.version(name)

gpus = [torch.cuda.get_device_name(index) for index in range(count)]
free_bytes = min((torch.cuda.mem_get_info(index)[0] for index in range(min(2, count))), default=0)
print(json.dumps({"versions": versions, "gpus": gpus, "free_bytes": free_bytes}))
