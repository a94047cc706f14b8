"""Reads a batch job's nodes from Slurm's variables."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from flodl_tw.config.reader import OptionReader, parse_value
from flodl_tw.config.value_types import Integer
from flodl_tw.core.errors import SettingError
from flodl_tw.core.sanitize import format_value
from flodl_tw.launch.slurm import FIRST_PORT, PORT_COUNT, read_step

_ONE_TASK_HINT: Final = (
    "pass sbatch --ntasks-per-node=1 and --gpus-per-node instead, and give that task the CPUs of all its ranks"
)


@dataclass(frozen=True, slots=True)
class Allocation:
    job: int
    nodes: int
    first_node: str
    """The node of the batch script, and of the controller."""
    cpus_per_task: str | None

    @property
    def port(self) -> int:
        return FIRST_PORT + self.job % PORT_COUNT


def read_allocation(options: OptionReader) -> Allocation:
    """Return the allocation, or raise SettingError unless this is a batch script with one task on each node."""
    job = options.get_env("SLURM_JOB_ID")
    if job is None:
        hint = "submit a script that runs it with sbatch, or use flodl-tw launch"
        raise SettingError("batch", "", "this is not a Slurm allocation", hint)

    first_node = options.get_env("SLURMD_NODENAME")
    if first_node is None or read_step(options) is not None:
        hint = "run it in a script of sbatch, without srun, or else use srun flodl-tw launch"
        raise SettingError("batch", "", "this is not the job's batch script", hint)

    nodes = parse_value(Integer(1), "SLURM_JOB_NUM_NODES", options.get_env("SLURM_JOB_NUM_NODES") or "")
    _check_tasks(options, nodes)
    number = parse_value(Integer(0, 1 << 32), "SLURM_JOB_ID", job)
    return Allocation(number, nodes, first_node, options.get_env("SLURM_CPUS_PER_TASK"))


def _check_tasks(options: OptionReader, nodes: int) -> None:
    """Refuse several tasks on a node. One launcher would get only one task's share of its CPUs and GPUs."""
    for name, expected in (
        ("SLURM_NTASKS_PER_GPU", None),
        ("SLURM_NTASKS_PER_NODE", "1"),
        ("SLURM_NTASKS", str(nodes)),
    ):
        if (text := options.get_env(name)) not in (None, expected):
            problem = "the job needs one task on each node, which starts a rank for each GPU"
            raise SettingError(name, format_value(text or ""), problem, _ONE_TASK_HINT)
