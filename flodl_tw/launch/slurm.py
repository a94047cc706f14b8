"""Derives a launcher's option defaults, set of nodes and share of the GPUs from its Slurm job step.

The variables are those of "Output Environment Variables" in srun(1), checked against Slurm 22.05. From Slurm 26.05 on,
task 0 need not be on the first node: see ``_task_layout_topo`` in its ``slurm_step_layout.c``.

A container with its own PID namespace hides the task's process. There, the launcher ignores the step only if it was
started from a shell in the container, has the terminal of ``srun --pty``, or finds that the job's task counts differ
from the step's.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from flodl_tw.agent.gpu.accelerators import MASK_VARIABLES
from flodl_tw.agent.gpu.devices import CUDA_VARIABLE, HIP_VARIABLE, ROCR_VARIABLE
from flodl_tw.config import launch_options as opt
from flodl_tw.config.command_options import DEVICES, NODE_RANK
from flodl_tw.config.reader import OptionReader, SourcedValue, parse_value
from flodl_tw.config.value_types import Integer
from flodl_tw.core.errors import SettingError
from flodl_tw.launch.slurm_task import is_interactive, is_step_hidden, is_step_stale

FIRST_PORT: Final = 20000
PORT_COUNT: Final = 10000
STEP_STRIDE: Final = 997
"""Separates the ports of a job's steps from those of the next few jobs."""
FIRST_SPECIAL_STEP: Final = 0xFFFFFFF0
"""Batch scripts and salloc shells have step IDs from here up."""


@dataclass(frozen=True, slots=True)
class Step:
    """The job step in which this process is a task."""

    job: int
    number: int
    first_host: str
    nodes: int
    tasks: int
    task: int
    local_tasks: int
    local_task: int
    gpus: int
    """The step's GPUs on this node."""


def parse_first_host(hostlist: str) -> str:
    """Return the first name in a Slurm host list, such as ``gpu03`` for ``gpu[03-05,9],login``."""
    return re.sub(r"\[([0-9]+)[^\]]*\]", r"\1", hostlist).partition(",")[0]


def count_local_tasks(counts: str, node: int) -> int:
    """Return a node's entry in a list of task counts, in which ``2(x3),1`` means 2, 2, 2, 1."""
    for count, repeats in re.findall(r"([0-9]{1,9})(?:\(x([0-9]{1,9})\))?", counts):
        node -= int(repeats or 1)
        if node < 0:
            return int(count)
    return 1


def read_step(options: OptionReader) -> Step | None:
    """Return the job step, or None unless ``srun`` started this process, directly or through a wrapper."""

    def read_number(name: str) -> int:
        return parse_value(Integer(0, 1 << 32), name, options.get_env(name) or "0")

    hosts = options.get_env("SLURM_STEP_NODELIST")
    step = options.get_env("SLURM_STEP_ID") or ""
    if not (hosts and step.isdecimal()) or int(step) >= FIRST_SPECIAL_STEP:
        return None
    if is_step_stale(options.environ) or is_interactive(options.environ):
        return None

    return Step(
        job=read_number("SLURM_JOB_ID"),
        number=int(step),
        first_host=parse_first_host(hosts),
        nodes=read_number("SLURM_STEP_NUM_NODES"),
        tasks=read_number("SLURM_STEP_NUM_TASKS"),
        task=read_number("SLURM_PROCID"),
        local_tasks=count_local_tasks(options.get_env("SLURM_STEP_TASKS_PER_NODE") or "", read_number("SLURM_NODEID")),
        local_task=read_number("SLURM_LOCALID"),
        gpus=read_number("SLURM_GPUS_ON_NODE"),
    )


def read_slurm_defaults(options: OptionReader) -> dict[str, SourcedValue]:
    """Return the option values that describe the job step, if this process is one of its tasks."""
    if (step := read_step(options)) is None:
        return {}

    values = {}
    if step.gpus and step.tasks == step.nodes:
        values[opt.NPROC_PER_NODE.name] = SourcedValue("gpu", "SLURM_GPUS_ON_NODE")

    max_nodes = _read_max_nodes(options, default=str(step.tasks))
    if step.tasks < 2 or max_nodes == "1" or options[opt.STANDALONE]:
        return values

    values[opt.NNODES.name] = SourcedValue(str(step.tasks), "SLURM_STEP_NUM_TASKS")
    if max_nodes == str(step.tasks):
        # Otherwise the job may span several steps, whose task IDs overlap.
        values[NODE_RANK.name] = SourcedValue(str(step.task), "SLURM_PROCID")

    if not options[opt.RDZV_ENDPOINT] and opt.MASTER_ADDR not in options:
        port = FIRST_PORT + (step.job + STEP_STRIDE * step.number) % PORT_COUNT
        values[opt.MASTER_ADDR.name] = SourcedValue(step.first_host, "SLURM_STEP_NODELIST")
        values[opt.MASTER_PORT.name] = SourcedValue(str(port), "SLURM_JOB_ID")
        values[opt.RDZV_ID.name] = SourcedValue(f"{step.job}.{step.number}", "SLURM_JOB_ID")
    return values


def _read_max_nodes(options: OptionReader, default: str) -> str:
    """Return the unparsed ``MAX`` of ``--nnodes [MIN:]MAX``."""
    return options.get(opt.NNODES, default).rpartition(":")[2]


def is_node_rank_from_slurm(options: OptionReader) -> bool:
    return options.source(NODE_RANK) == "SLURM_PROCID"


def is_endpoint_task(options: OptionReader) -> bool | None:
    """Return whether this is the first task on the endpoint's node, or None unless Slurm's variables tell."""
    is_endpoint_from_slurm = options.source(opt.MASTER_ADDR) == "SLURM_STEP_NODELIST"
    node = options.get_env("SLURM_NODEID")
    if not (node and is_endpoint_from_slurm and is_node_rank_from_slurm(options)):
        return None
    return node == "0" and options.get_env("SLURM_LOCALID") in (None, "0")


def count_launchers(options: OptionReader, nnodes: tuple[int, int]) -> int:
    """Return the step's task count if its tasks are all the nodes of this job, otherwise 0."""
    min_nodes, max_nodes = nnodes
    step = read_step(options)
    if step is None or max_nodes == 1:
        return 0

    # Other steps can add nodes only if there is room for them and they know the endpoint.
    if step.tasks < max_nodes and options.source(opt.MASTER_ADDR) != "SLURM_STEP_NODELIST":
        return 0
    if step.tasks < min_nodes:
        raise options.error(opt.NNODES, f"srun started only {step.tasks} tasks", "lower it, or request more nodes")
    return step.tasks


def describe_misuse(options: OptionReader, nnodes: tuple[int, int]) -> Iterator[str]:
    """Yield a warning if the launchers do not match the allocation. In a step, only task 0 warns.

    Raise SettingError if ``srun`` started this launcher without the step's variables, and no option counts the nodes.
    """
    step = read_step(options)
    nodes = options.get_env("SLURM_JOB_NUM_NODES") or ""
    if step is None:
        if nodes.isdecimal() and nodes != "1":
            yield f"this Slurm job has {nodes} nodes, but this command runs on one. Use srun flodl-tw launch."
        elif opt.NNODES not in options and not options[opt.STANDALONE] and is_step_hidden(options.environ):
            problem = "not set although srun started this command, so each task would train its own model"
            hint = "do not clear the environment, as apptainer --cleanenv does, or pass --standalone for one node"
            raise SettingError("SLURM_JOB_ID", "", problem, hint)
        return
    if step.task != 0:
        return

    min_nodes, max_nodes = nnodes
    has_shared_nodes = step.tasks > step.nodes
    has_whole_allocation = nodes == str(step.nodes)
    if max_nodes == 1 and step.tasks > 1:
        yield f"each of the {step.tasks} tasks runs its own job. For one job, omit --nnodes 1 and --standalone."
    elif has_shared_nodes and 1 < max_nodes < step.tasks:
        yield f"--nnodes counts tasks, so only {max_nodes} of {step.tasks} will train. Use srun --ntasks-per-node 1."
    elif has_whole_allocation and step.tasks < min_nodes:
        yield f"--nnodes needs {min_nodes} launchers, but srun started {step.tasks}. Waiting for other steps or jobs."


def divide_gpus(options: OptionReader) -> dict[str, str]:
    """Return the mask variables with this task's share, if several tasks of one job see all of the node's GPUs."""
    step = read_step(options)
    if step is None:
        return {}
    may_share_gpus = step.local_tasks > 1 and bool(step.gpus)
    if not may_share_gpus or DEVICES in options:
        return {}

    masks = _read_undivided_masks(options, step)
    if not masks or _read_max_nodes(options, default="1") == "1":
        return {}

    share = step.gpus // step.local_tasks
    ranks = options.get(opt.NPROC_PER_NODE, "1").strip()
    needed = parse_value(Integer(1), options.source(opt.NPROC_PER_NODE), ranks) if ranks.isdecimal() else 1
    if share < needed:
        problem = f"too few GPUs for the ranks of {step.local_tasks} tasks on this node"
        hint = "use srun --ntasks-per-node 1, or pass --devices to share GPUs"
        raise SettingError("SLURM_GPUS_ON_NODE", step.gpus, problem, hint)

    start = share * step.local_task
    return {name: ",".join(gpus[start : start + share]) for name, gpus in masks.items()}


def _read_undivided_masks(options: OptionReader, step: Step) -> dict[str, list[str]]:
    """Return the entries of each mask variable that lists all of the step's GPUs on this node."""
    # Only the first of these needs dividing: it overrides the others, or indexes into them.
    first = next(filter(options.get_env, (HIP_VARIABLE, CUDA_VARIABLE, ROCR_VARIABLE)), CUDA_VARIABLE)

    masks = {}
    for name in (first, *MASK_VARIABLES.values()):
        if text := options.get_env(name):
            masks[name] = text.split(",")
    return {name: gpus for name, gpus in masks.items() if len(gpus) == step.gpus}


def read_slurm_ids(environ: Mapping[str, str]) -> list[str]:
    """Return the names that squeue shows for this job: ``JOB``, ``JOB.STEP`` and ``ARRAY_TASK``."""
    names = []
    if "SLURM_STEP_ID" in environ and is_step_stale(environ):
        environ = {name: text for name, text in environ.items() if name != "SLURM_STEP_ID"}

    for template in ("{SLURM_JOB_ID}", "{SLURM_JOB_ID}.{SLURM_STEP_ID}", "{SLURM_ARRAY_JOB_ID}_{SLURM_ARRAY_TASK_ID}"):
        with suppress(KeyError):
            names.append(template.format_map(environ))
    return names
