"""The options whose values are shell commands. Those may contain a webhook's secret in any form."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Final

from flodl_tw.config.command_options import COMMANDS, HEALTH_CHECK
from flodl_tw.config.option import AnyOption
from flodl_tw.config.shared_options import NOTIFY
from flodl_tw.config.spelling import find_nearest
from flodl_tw.config.value_types import Flag
from flodl_tw.core.tokens import REDACTED

SHELL_OPTIONS: Final = (NOTIFY, HEALTH_CHECK)
_NAMES: Final = tuple(option.name for option in SHELL_OPTIONS)


def hide_shell_commands(argv: Sequence[str]) -> list[str]:
    """Hide those values in the arguments of ``flodl-tw``, which need not be valid. The program's are left alone."""
    if not argv or argv[0] not in COMMANDS:
        return list(argv)
    name = argv[0]
    options = {flag: option for option in COMMANDS[name].options for flag in option.flags}

    shown = [name]
    rest = deque(argv[1:])
    while rest and not _is_program(rest[0], name):
        shown += _take_argument(rest, options)
    return [*shown, *rest]


def _is_program(argument: str, command: str) -> bool:
    return argument == "--" or (command == "launch" and not argument.startswith("-"))


def _take_argument(rest: deque[str], options: Mapping[str, AnyOption]) -> list[str]:
    """Remove the first argument and any value of it from ``rest``, and return them as they may be shown."""
    argument = rest.popleft()
    if not argument.startswith("-"):
        return [argument]

    written, equals, _ = argument.partition("=")
    flag = written.replace("_", "-")
    is_hidden = _is_shell_option(flag, options)
    if equals:
        return [f"{written}={REDACTED}" if is_hidden else argument]

    has_attached_value = flag[:2] in options and len(flag) > 2 and not is_hidden
    lacks_value = not rest or rest[0].startswith("--")
    if has_attached_value or lacks_value or _is_switch(flag, options):
        return [argument]
    value = rest.popleft()
    return [argument, REDACTED if is_hidden else value]


def _is_shell_option(flag: str, options: Mapping[str, AnyOption]) -> bool:
    if flag in options:
        return options[flag].name in _NAMES
    # A command with a mistyped option is recorded too, and its error may quote the value.
    return find_nearest(flag.lstrip("-"), _NAMES) is not None


def _is_switch(flag: str, options: Mapping[str, AnyOption]) -> bool:
    """Return whether the flag, which may be abbreviated, certainly takes no value."""
    matches = [flag] if flag in options else [known for known in options if known.startswith(flag)]
    return bool(matches) and all(isinstance(options[match].type, Flag) for match in matches)
