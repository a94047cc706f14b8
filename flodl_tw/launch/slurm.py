"""Defaults for a launcher that ``srun`` started."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Final

from flodl_tw.config import launch_options as opt
from flodl_tw.config.command_options import NODE_RANK
from flodl_tw.config.reader import OptionReader, SourcedValue, parse_value
from flodl_tw.config.value_types import Integer

FIRST_PORT: Final = 20000
PORT_COUNT: Final = 10000
STEP_STRIDE: Final = 997
"""Separates the ports of a job's steps from those of the next few jobs."""
FIRST_SPECIAL_STEP: Final = 0xFFFFFFF0
"""Batch scripts and salloc shells have step IDs from here up."""


def parse_first_host(hostlist: str) -> str:
    """Return the first name in a Slurm host list, such as ``gpu03`` for ``gpu[03-05,9],login``."""
    return re.sub(r"\[([0-9]+)[^\]]*\]", r"\1", hostlist).partition(",")[0]


def read_slurm_defaults(options: OptionReader) -> dict[str, SourcedValue]:
    """Return the option values that describe the job step, if this process is one of its tasks."""

    def read_number(name: str) -> int:
        return parse_value(Integer(0, 1 << 32), name, options.get_env(name) or "0")

    hosts, step = options.get_env("SLURM_STEP_NODELIST"), options.get_env("SLURM_STEP_ID") or ""
    if not (hosts and step.isdecimal()) or int(step) >= FIRST_SPECIAL_STEP or options.get_env("SLURM_PTY_PORT"):
        return {}
    job, tasks = read_number("SLURM_JOB_ID"), read_number("SLURM_STEP_NUM_TASKS")
    values = {}
    if read_number("SLURM_GPUS_ON_NODE") and tasks == read_number("SLURM_STEP_NUM_NODES"):
        values[opt.NPROC_PER_NODE.name] = SourcedValue("gpu", "SLURM_GPUS_ON_NODE")
    max_nodes = options.get(opt.NNODES, str(tasks)).rpartition(":")[2]
    if tasks < 2 or max_nodes == "1" or options[opt.STANDALONE]:
        return values
    values[opt.NNODES.name] = SourcedValue(str(tasks), "SLURM_STEP_NUM_TASKS")
    if max_nodes == str(tasks):
        # Otherwise the job may span several steps, whose task IDs overlap.
        values[NODE_RANK.name] = SourcedValue(str(read_number("SLURM_PROCID")), "SLURM_PROCID")
    if not options[opt.RDZV_ENDPOINT] and opt.MASTER_ADDR not in options:
        port = FIRST_PORT + (job + STEP_STRIDE * int(step)) % PORT_COUNT
        values[opt.MASTER_ADDR.name] = SourcedValue(parse_first_host(hosts), "SLURM_STEP_NODELIST")
        values[opt.MASTER_PORT.name] = SourcedValue(str(port), "SLURM_JOB_ID")
        values[opt.RDZV_ID.name] = SourcedValue(f"{job}.{step}", "SLURM_JOB_ID")
    return values


def read_slurm_ids(environ: Mapping[str, str]) -> list[str]:
    """Return the names that squeue shows for this job: ``JOB``, ``JOB.STEP`` and ``ARRAY_TASK``."""
    names = []
    for template in ("{SLURM_JOB_ID}", "{SLURM_JOB_ID}.{SLURM_STEP_ID}", "{SLURM_ARRAY_JOB_ID}_{SLURM_ARRAY_TASK_ID}"):
        with suppress(KeyError):
            names.append(template.format_map(environ))
    return names
