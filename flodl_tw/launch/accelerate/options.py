"""Decides which of accelerate's values apply. The options of ``launch`` come before them, and Slurm's defaults after.

In each function, ``own`` has only the options of ``launch`` and their variables.

Accelerate's address, port, ``rdzv_backend`` and ``machine_rank`` are ignored if ``launch`` names the endpoint. Under
``srun``, they are also ignored if accelerate has only one machine, or no ``main_process_ip``.
``PET_NPROC_PER_NODE=auto`` does not override its number of ranks, because Kubeflow sets that by default.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from flodl_tw.config import launch_options as opt
from flodl_tw.config.command_options import NODE_RANK
from flodl_tw.config.reader import OptionReader, SourcedValue
from flodl_tw.config.shared_options import HANG_TIMEOUT
from flodl_tw.core.errors import SettingError
from flodl_tw.launch.accelerate.query import COMMAND, Answer
from flodl_tw.launch.agent_settings import is_placeholder
from flodl_tw.launch.rendezvous import read_nnodes
from flodl_tw.launch.slurm import Step

_RENDEZVOUS: Final = (opt.RDZV_ENDPOINT, opt.MASTER_ADDR, opt.MASTER_PORT, opt.RDZV_BACKEND, opt.STANDALONE, NODE_RANK)
_SETTINGS: Final = {
    opt.NNODES.name: "num_machines",
    opt.NPROC_PER_NODE.name: "num_processes per machine",
    opt.RDZV_ENDPOINT.name: "main_process_ip and main_process_port",
    opt.MASTER_ADDR.name: "main_process_ip",
    opt.MASTER_PORT.name: "main_process_port",
    NODE_RANK.name: "machine_rank",
}
"""Accelerate's names for torchrun's options, for messages."""


def names_endpoint(own: OptionReader) -> bool:
    return bool(own[opt.RDZV_ENDPOINT]) or opt.MASTER_ADDR in own or own[opt.STANDALONE]


def select_defaults(own: OptionReader, answer: Answer, step: Step | None) -> dict[str, SourcedValue]:
    """Return accelerate's values as defaults for the options. Raise SettingError if the two describe different jobs."""
    if answer.is_plain:
        _refuse_several_hosts(own, step)
    _check_machines(own, answer, step)
    _check_address(own, answer, step)

    values = {name: text for name, text in answer.options.items() if not is_placeholder(name, text)}
    values[opt.NNODES.name] = str(answer.machines)
    # Some versions of accelerate and torchrun have different defaults for it, which would cause a warning.
    values.pop("monitor-interval", None)

    has_endpoint_from_slurm = step is not None and not answer.address
    if names_endpoint(own) or has_endpoint_from_slurm:
        # All hosts usually share one file, which says machine_rank: 0.
        for option in _RENDEZVOUS:
            values.pop(option.name, None)
    elif opt.MASTER_PORT in own and opt.RDZV_ENDPOINT.name in values:
        # That endpoint has a port of its own, which would take precedence.
        del values[opt.RDZV_ENDPOINT.name]
        values[opt.MASTER_ADDR.name] = answer.address

    return {name: SourcedValue(text, _name_source(name)) for name, text in values.items()}


def _name_source(name: str) -> str:
    setting = _SETTINGS.get(name, name.replace("-", "_"))
    return f"accelerate's {setting}"


def refuse_several_ranks(options: OptionReader, ranks: int) -> None:
    """Raise SettingError if a host would run several copies of accelerate's plain process."""
    if ranks > 1:
        problem = f"it asks for {ranks} ranks, but accelerate would run one plain process"
        hint = f"remove it, or pass accelerate --multi_gpu --num_processes {ranks}"
        raise options.error(opt.NPROC_PER_NODE, problem, hint)


def check_hang_timeout(options: OptionReader) -> Iterator[str]:
    """Yield a warning if accelerate's plain process has a hang timeout."""
    if options[HANG_TIMEOUT]:
        yield (
            "--hang-timeout needs a process group, and accelerate creates none for one process. "
            "Hangs are not detected unless the script creates its own; "
            'see "Accelerate with one process" in the manual (docs/frameworks.md)'
        )


def _refuse_several_hosts(own: OptionReader, step: Step | None) -> None:
    """Refuse to run accelerate's plain process more than once. Each would train alone, and write the same files."""
    _, hosts = read_nnodes(own, 1)
    if step is not None and step.tasks > 1:
        hosts = step.tasks
        origin = f"srun started {hosts} tasks"
    elif hosts > 1:
        origin = f"{own.source(opt.NNODES)} asks for {hosts} hosts"
    else:
        return

    hint = (
        f"request only one, or pass accelerate --multi_gpu --num_machines {hosts} "
        "and --num_processes with the total number of ranks"
    )
    raise SettingError(COMMAND, "", f"it would run one plain process, but {origin}", hint)


def _check_machines(own: OptionReader, answer: Answer, step: Step | None) -> None:
    """Refuse another number of hosts, because accelerate has divided its processes by its own number."""
    if opt.NNODES in own:
        _, hosts = read_nnodes(own, 1)
        origin = f"{own.source(opt.NNODES)} asks for {hosts}"
    elif step is not None and step.tasks > 1 and answer.machines == 1 and not own[opt.STANDALONE]:
        # Each task would train alone, and write the same files.
        hosts = step.tasks
        origin = f"srun started {hosts} tasks"
    else:
        return

    if answer.machines != hosts:
        hint = f"pass accelerate --num_machines {hosts} and --num_processes with the total number of ranks"
        raise SettingError(COMMAND, "", f"its num_machines is {answer.machines}, but {origin}", hint)


def _check_address(own: OptionReader, answer: Answer, step: Step | None) -> None:
    is_step_of_several = step is not None and step.tasks > 1
    has_address = answer.address or names_endpoint(own) or is_step_of_several
    if answer.machines > 1 and not has_address:
        problem = f"its num_machines is {answer.machines}, but it has no main_process_ip"
        raise SettingError(COMMAND, "", problem, "set that, or use flodl-tw launch --rdzv-endpoint HOST:PORT")
