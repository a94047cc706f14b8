"""Recognizes ``accelerate launch``, and replaces it with the script, variables and options that it stands for.

If accelerate fails on only one host, the others wait until the join timeout. They print its error if the options of
``launch`` give both the endpoint and ``--nnodes``. Under ``batch``, they then also stop waiting.

Accelerate 1.7 and earlier refuse a port that is taken, even on one host, unless ``launch`` has ``--standalone``.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from flodl_tw.config import launch_options as opt
from flodl_tw.config.reader import OptionReader, SourcedValue
from flodl_tw.core.errors import SettingError, TemporaryError
from flodl_tw.core.formatting import format_count
from flodl_tw.core.sanitize import make_printable
from flodl_tw.launch.accelerate.options import names_endpoint, select_defaults
from flodl_tw.launch.accelerate.query import COMMAND, query_accelerate
from flodl_tw.launch.host_name import Reservation
from flodl_tw.launch.ranks import choose_python
from flodl_tw.launch.slurm import read_step


@dataclass(frozen=True, slots=True, repr=False)
class Expansion:
    """The script to launch, with the environment variables and option defaults that accelerate adds, if any."""

    script: list[str]
    """The script and its arguments."""
    variables: Mapping[str, str] = field(default_factory=dict)
    defaults: Mapping[str, SourcedValue] = field(default_factory=dict)
    error: SettingError | TemporaryError | None = None
    """Why this host cannot start, which the other hosts should learn."""
    port: Reservation | None = None
    """The reservation of accelerate's port. It ends when this object is freed, so keep that until the job ends."""
    is_plain: bool = False
    """Whether accelerate would run the script as one plain process, without torchrun."""


def is_accelerate_launch(options: OptionReader, words: Sequence[str]) -> bool:
    """Return whether these words are accelerate's command, and could not run as a rank's program."""
    if list(words[:2]) != COMMAND.split() or options[opt.MODULE] or options[opt.NO_PYTHON]:
        return False

    # A directory of this name usually holds only configuration files.
    return not (os.path.isfile(words[0]) or os.path.isfile(os.path.join(words[0], "__main__.py")))


def refuse_hostfile(options: OptionReader, words: Sequence[str]) -> None:
    """Raise SettingError for accelerate's command with a hostfile. This machine need not have accelerate or GPUs."""
    if opt.CLUSTER not in options and is_accelerate_launch(options, words):
        hint = "remove the option, and run this command on every host with --rdzv-endpoint HOST:PORT"
        raise options.error(opt.HOSTFILE, f"it cannot be used with {COMMAND}", hint)


def expand_accelerate(own: OptionReader, words: list[str]) -> Expansion:
    """Ask accelerate what its command stands for. ``own`` has only the options of ``launch`` and their variables."""
    step = read_step(own)
    checks_port = not (names_endpoint(own) or opt.MASTER_PORT in own or step is not None)
    try:
        python = choose_python(own, lambda *line: None)
        answer = query_accelerate(python, words[2:], own.environ, checks_port=checks_port)
    except (SettingError, TemporaryError) as error:
        if not (names_endpoint(own) and opt.NNODES in own):
            # Only accelerate could have said whether there are other hosts, and where.
            raise
        return Expansion(words, error=error)

    defaults = select_defaults(own, answer, step)
    port = _reserve_port(defaults) if checks_port and answer.machines == 1 else None
    return Expansion(answer.script, answer.variables, defaults, port=port, is_plain=answer.is_plain)


def _reserve_port(defaults: dict[str, SourcedValue]) -> Reservation | None:
    """Reserve the port of a job on one host. If it is taken, remove it from ``defaults``, which selects a free one.

    Two commands that start together both pass accelerate's own check. The second would become a spare of the first.
    """
    port = defaults.get(opt.MASTER_PORT.name)
    if port is None:
        return None

    reservation = Reservation()
    if opt.STANDALONE.name not in defaults and reservation.reserve(COMMAND, port.text):
        return reservation
    del defaults[opt.MASTER_PORT.name]
    return None


def describe_job(nnodes: tuple[int, int], ranks: int, script: str) -> str:
    """Return the line that shows what the command stands for. It omits the arguments, which may be secret."""
    min_hosts, max_hosts = nnodes
    hosts = format_count(max_hosts, "host") if min_hosts == max_hosts else f"{min_hosts} to {max_hosts} hosts"
    return f"{COMMAND}: {hosts}, {format_count(ranks, 'rank')} per host, running {make_printable(script)}"
