"""Parses and validates the ``--coordinator`` options."""

from __future__ import annotations

import os
import shlex
import shutil

from flodl_tw.config import controller_options as opt
from flodl_tw.config.option import AnyOption
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.errors import SettingError
from flodl_tw.core.run.coordinator import MIN_WORLD_SIZE, CoordinatorSettings
from flodl_tw.core.sanitize import format_value
from flodl_tw.limits import scaled

MAX_PORT = 65535 - 5


def read_coordinator(options: OptionReader, scale: float) -> CoordinatorSettings | None:
    """Return the coordinator's settings, or None without ``--coordinator``."""
    option: AnyOption
    command = options[opt.COORDINATOR]
    if command is None:
        for option in (opt.COORDINATOR_TIMEOUT, opt.COORDINATOR_GRACE):
            if option in options:
                raise options.error(option, "no coordinator is configured", "add --coordinator or remove this option")
        return None
    for option in (opt.DATA, opt.CONTROL, opt.RENDEZVOUS):
        if option in options:
            raise options.error(option, "--coordinator serves this channel", "remove one of the two options")
    for option in (opt.MIN_RANK_START, opt.TARGET_RANKS, opt.MAX_RANKS):
        if options.get(option, MIN_WORLD_SIZE) < MIN_WORLD_SIZE:
            problem = f"flodl's coordinator needs at least {MIN_WORLD_SIZE} ranks"
            raise options.error(option, problem, "raise the value, or run the program directly to train on one device")
    if options[opt.PORT] > MAX_PORT:
        raise options.error(opt.PORT, "flodl's relays listen on this port + 4 and + 5", f"use at most {MAX_PORT}")
    return CoordinatorSettings(
        _parse_command(options, command),
        start_secs=options.get(opt.COORDINATOR_TIMEOUT, scaled(opt.COORDINATOR_TIMEOUT.default, scale)),
        finish_secs=options[opt.COORDINATOR_GRACE],
    )


def _parse_command(options: OptionReader, command: str) -> tuple[str, ...]:
    try:
        argv = shlex.split(command)
    except ValueError as error:
        raise options.error(opt.COORDINATOR, str(error).lower(), "quote the command as in a shell") from None
    if not argv:
        raise options.error(opt.COORDINATOR, "the command is empty", "name the training program, such as ./train")
    name = os.path.expanduser(argv[0])
    program = shutil.which(name)
    if program is not None:
        return (os.path.abspath(program), *argv[1:])
    if not os.path.isfile(name):
        problem = "program not found"
        hint = "use the path of the training program on this machine"
    elif os.access(name, os.X_OK):
        problem = "program not found on PATH"
        hint = "put ./ before its name"
    else:
        problem = "the file is not executable"
        hint = "run chmod +x on it"
    raise SettingError("--coordinator", format_value(argv[0]), problem, hint)
