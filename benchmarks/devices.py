"""The ``--device`` option. ``programs/rank_device.py`` applies it in each rank."""

from __future__ import annotations

import argparse
import os
import subprocess

from benchmarks.programs.rank_device import DEVICE_VARIABLE, SHARING_VARIABLE

COUNT_GPUS = """
import importlib.util, sys

if missing := [name for name in sys.argv[1:] if importlib.util.find_spec(name) is None]:
    sys.exit(f"cannot import {', '.join(missing)}; install what is missing")

import torch

if not torch.cuda.is_available():
    sys.exit(f"torch {torch.__version__} finds no GPU; check nvidia-smi and CUDA_VISIBLE_DEVICES")
if not torch.distributed.is_nccl_available():
    sys.exit(f"torch {torch.__version__} has no NCCL; install a build for CUDA")
print(torch.cuda.device_count())
"""


def add_device_option(parser: argparse.ArgumentParser) -> None:
    text = "where the ranks train; cuda uses NCCL, needs one GPU, and makes this interpreter the default for torch"
    parser.add_argument("--device", choices=("cpu", "cuda"), default="cpu", help=text)


def count_gpus(python: str, *packages: str) -> int:
    """Return the number of GPUs that an interpreter sees. Exit if there is none, or if it lacks a package."""
    result = subprocess.run((python, "-c", COUNT_GPUS, "torch", *packages), capture_output=True, text=True)
    if result.returncode:
        problem = result.stderr.strip().rpartition("\n")[2]
        alternatives = "or pass another --torch-python, or use --device cpu"
        raise SystemExit(f"--device cuda with {python}: {problem}, {alternatives}")
    return int(result.stdout.split()[-1])


def prepare_device(options: argparse.Namespace, ranks: int, *packages: str) -> None:
    """Check that the device is usable with ``packages``, and export the variables that every launcher passes on."""
    os.environ[DEVICE_VARIABLE] = options.device
    if options.device == "cpu":
        return

    gpus = count_gpus(options.torch_python, *packages)
    os.environ["NCCL_SOCKET_IFNAME"] = "lo"
    if gpus < ranks:
        print(f"The {ranks} ranks share one GPU, and NCCL uses sockets.", flush=True)
        os.environ[SHARING_VARIABLE] = "1"
        os.environ["NCCL_IB_DISABLE"] = "1"
