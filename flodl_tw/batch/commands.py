"""Builds the ``srun`` commands of a batch job. No argument contains the token or a shell command.

The program runs as under ``launch --no-python``, unless it is Accelerate's command, or ``--module`` or ``--run-path``
is given. ``FLODL_TW_MASTER_ADDR=rank0`` still selects the store.
"""

from __future__ import annotations

import os
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from flodl_tw.batch.allocation import Allocation
from flodl_tw.config import launch_options as opt
from flodl_tw.config.batch_options import CHOSEN, MIN_NODES, SRUN
from flodl_tw.config.command_options import COMMANDS
from flodl_tw.config.reader import OptionReader, environment_name
from flodl_tw.config.shared_options import MAX_RESTARTS
from flodl_tw.config.shell_commands import SHELL_OPTIONS
from flodl_tw.config.value_types import Flag
from flodl_tw.core.errors import SettingError
from flodl_tw.core.formatting import format_count
from flodl_tw.core.sanitize import format_value
from flodl_tw.launch.accelerate.command import is_accelerate_launch

DEFAULT_RESTARTS: Final = 3
LAST_CALL: Final = "last_call_timeout=60"
# After sbatch --export=NONE, srun would drop the token and PATH. Sites can set the others to end a whole step early.
_SRUN: Final = ("srun", "--export=ALL", "--no-kill", "--kill-on-bad-exit=0", "--wait=0")
_OWN_SRUN: Final = "batch runs srun itself"


def build_watchdog_command(allocation: Allocation) -> list[str]:
    # In the job's directory, a file of the user's could take the place of a module.
    options = ("--overlap", "--job-name=watchdog", "--output=none", "--chdir=/")
    return [*_SRUN, *options, sys.executable, "-m", "flodl_tw.batch.watchdog", allocation.first_node]


def build_launch_command(
    args: Mapping[str, object], options: OptionReader, allocation: Allocation, program: Sequence[str]
) -> list[str]:
    """Return the command that starts the launchers, or raise SettingError. They read the variables themselves."""
    _check_options(options)
    _check_program(program)

    # With --overlap, this step could get only some of the GPUs.
    command = list(_SRUN)
    if allocation.cpus_per_task:
        # Some releases of Slurm do not pass this on to srun.
        command.append(f"--cpus-per-task={allocation.cpus_per_task}")
    words = _split_srun_words(options)
    command += [*words, "flodl-tw" if words else _find_own_program(), "launch"]

    # The launcher reads accelerate's command itself, instead of running it in each rank.
    uses_accelerate = is_accelerate_launch(options, program)
    if not (uses_accelerate or options[opt.MODULE] or options[opt.RUN_PATH]):
        command.append("--no-python")

    min_nodes = _read_min_nodes(options, allocation.nodes, uses_accelerate=uses_accelerate)
    return [
        *command,
        *_forward_options(args),
        f"--nnodes={min_nodes}:{allocation.nodes}",
        f"--rdzv-endpoint={allocation.first_node}:{allocation.port}",
        f"--rdzv-id={allocation.job}",
        f"--rdzv-conf={_read_rdzv_conf(options)}",
        f"--max-restarts={options.get(MAX_RESTARTS, DEFAULT_RESTARTS)}",
        "--",
        *program,
    ]


def build_launch_variables(options: OptionReader) -> dict[str, str]:
    """Return the variables for the options that may contain a secret. Every user can read the arguments of ``srun``."""
    return {environment_name(option.name): options[option] or "" for option in SHELL_OPTIONS if option in options}


def _check_options(options: OptionReader) -> None:
    # Report an invalid value once, instead of on every node.
    for option in COMMANDS["batch"].options:
        options.get(option, None)

    for option in COMMANDS["launch"].options:
        if option.name in CHOSEN and option in options:
            raise options.error(option, CHOSEN[option.name], "unset the variable")


def _check_program(program: Sequence[str]) -> None:
    if not program:
        hint = "put it after --, or after the template, as in sbatch train.sbatch python train.py"
        raise SettingError("PROGRAM", "", "it is missing", hint)
    if program[0].startswith("-"):
        hint = "put the options of batch before the -- in the batch script, or export their FLODL_TW_ variables"
        raise SettingError("PROGRAM", format_value(program[0].partition("=")[0]), "it is an option", hint)
    # Without --overlap, a second step would wait for this one until the time limit.
    if program[0] == "srun" and "--overlap" not in program:
        raise SettingError("PROGRAM", "'srun'", _OWN_SRUN, "remove it, and pass its options in --srun")


def _split_srun_words(options: OptionReader) -> list[str]:
    try:
        words = shlex.split(options[SRUN] or "")
    except ValueError as error:
        raise options.error(SRUN, str(error).lower(), "quote the words as in a shell") from None
    if words[:1] == ["srun"]:
        raise options.error(SRUN, _OWN_SRUN, "remove the first word")
    return words


def _find_own_program() -> str:
    """Return the path of this ``flodl-tw``, because PATH may lack it, or lead to another release."""
    return os.path.abspath(sys.argv[0]) if os.path.basename(sys.argv[0]) == "flodl-tw" else "flodl-tw"


def _read_min_nodes(options: OptionReader, nodes: int, *, uses_accelerate: bool) -> int:
    min_nodes = options.get(MIN_NODES, nodes)
    if min_nodes > nodes:
        problem = f"the job has only {format_count(nodes, 'node')}"
        raise options.error(MIN_NODES, problem, "lower it, or pass sbatch more --nodes")
    if min_nodes < nodes and uses_accelerate:
        raise options.error(MIN_NODES, "accelerate launch needs all nodes", "remove it")
    return min_nodes


def _forward_options(args: Mapping[str, object]) -> Iterator[str]:
    """Yield the options on the command line that ``batch`` leaves as they are."""
    for option in COMMANDS["batch"].options:
        value = args.get(option.name)
        if value is not None and option not in (MIN_NODES, SRUN, MAX_RESTARTS, opt.RDZV_CONF, *SHELL_OPTIONS):
            yield f"--{option.name}" if isinstance(option.type, Flag) else f"--{option.name}={value}"


def _read_rdzv_conf(options: OptionReader) -> str:
    text = options[opt.RDZV_CONF] or ""
    if "is_host" in text:
        raise options.error(opt.RDZV_CONF, CHOSEN[opt.RDZV_ENDPOINT.name], "remove is_host")
    # Of two equal keys, the later counts.
    return f"{LAST_CALL},{text}" if text else LAST_CALL
