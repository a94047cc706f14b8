"""Machines without a GPU, on which CI runs the cases so that they keep working."""

from __future__ import annotations

from pathlib import Path

from tests.real.nccl import library
from tools import torch_env, tuning_env
from tools.gpu.cases import StandIn
from tools.gpu.machine import Machine, inspect_machine


def create_stand_ins(directory: Path, python: str | None) -> dict[StandIn, Machine]:
    """Return each stand-in, building its environment if needed. ``python`` replaces those environments."""
    newest = python or str(tuning_env.TRL.ensure())
    oldest = python or str(torch_env.ensure_environment(torch_env.OLDEST))
    device = library.get_environ(directory, devices=1)
    return {
        StandIn.GLOO: inspect_machine(newest, "cpu", {}),
        StandIn.SIMULATED: inspect_machine(newest, "simulated", device),
        StandIn.OLD_TORCH: inspect_machine(oldest, "simulated", device),
    }
