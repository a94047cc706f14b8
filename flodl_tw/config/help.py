"""Formats a command's declarations as ``--help`` text."""

from __future__ import annotations

import shutil
import textwrap

from flodl_tw.config.command_options import COMMANDS
from flodl_tw.config.controller_options import CONTROLLER
from flodl_tw.config.launch_options import UNUSED
from flodl_tw.config.option import AnyOption, Command
from flodl_tw.config.value_types import Flag, Repeated

ALL_COMMANDS = {**COMMANDS, "controller": CONTROLLER}
COMMAND_GROUPS = {
    "Run a job": ("launch", "batch", "run"),
    "Inspect a job": ("jobs", "status", "report", "stacks", "logs", "events", "wait"),
    "Control a job": ("restart", "abort", "exclude", "include"),
    "Use a separate controller": ("controller", "join", "token", "start", "runs"),
    "Rarely needed": ("tunnel", "rehearse", "replay"),
}
_OVERVIEW = """\
usage: flodl-tw COMMAND [options]

Launch and manage distributed training.

Example:
  flodl-tw launch {example}
{commands}

Options:
  -h, --help          Show this help. flodl-tw COMMAND --help lists its options.
  --version           Show the version.
  --completion SHELL  Print a completion script for bash or zsh:
                      eval "$(flodl-tw --completion bash)"

All commands but token also read options from the environment:
FLODL_TW_STOP_GRACE sets the default for --stop-grace."""


def format_overview() -> str:
    """Return the help of ``flodl-tw`` itself."""
    lines = []
    for title, names in COMMAND_GROUPS.items():
        lines += ["", f"{title}:"]
        lines += [_format_row(name, ALL_COMMANDS[name].summary, indent=14) for name in names]
    return _OVERVIEW.format(example=COMMANDS["launch"].example, commands="\n".join(lines))


def list_sections(command: Command) -> dict[str, list[AnyOption]]:
    """Return the command's options by section title, the common ones first, and the rare and ignored ones last."""
    sections = {"Common options": list(command.common)}
    moved = (*command.common, *command.rare)
    for group in command.groups:
        sections.setdefault(group.title, []).extend(item for item in group.options if item not in moved)
    sections["Rarely needed"] = list(command.rare)
    sections[UNUSED.title] = sections.pop(UNUSED.title, [])
    return {title: options for title, options in sections.items() if options}


def format_usage(prog: str, command: Command) -> str:
    if command.usage:
        return f"{prog} {command.usage}"
    if argument := command.argument:
        prog += f" {argument.metavar}" if argument.is_required else f" [{argument.metavar}]"
    if command.operand:
        prog += f" {command.operand.metavar}"
    return f"{prog} [options]" + (" -- PROGRAM [ARGS...]" if command.has_program else "")


def describe(option: AnyOption) -> tuple[str, str, str]:
    """Return the option's syntax, its description and its default, which may be empty."""
    has_default = option.default is not None and not isinstance(option.type, Flag)
    return (
        f"{', '.join(option.flags)} {option.type.metavar}".rstrip(),
        option.help + (" May be repeated." if isinstance(option.type, Repeated) else ""),
        option.default_help or (option.type.format(option.default) if has_default else ""),
    )


def format_help(prog: str, command: Command, help_flags: str) -> str:
    """Return the help of the command named ``prog``, wrapped for the terminal."""
    lines = [f"usage: {format_usage(prog, command)}", "", command.summary]
    if command.note:
        lines.append(command.note)
    lines += ["", "Example:", f"  {prog} {command.example}"]
    if command.argument:
        lines += ["", "Arguments:", _format_row(command.argument.metavar, command.argument.help)]
    if command.operand:
        lines.append(_format_row(command.operand.metavar, command.operand.help))
    for title, options in list_sections(command).items():
        lines += ["", f"{title}:", *(_format_row(*describe(option)) for option in options)]
    return "\n".join([*lines, "", _format_row(help_flags, "Show this help and exit.")])


def _format_row(syntax: str, text: str, default: str = "", *, indent: int = 28) -> str:
    width = min(max(shutil.get_terminal_size().columns, 60), 120) - indent - 1
    lines = textwrap.wrap(f"{text} (default: {default})" if default else text, width, break_on_hyphens=False)
    head = f"  {syntax}  ".ljust(indent)
    newline = "\n" + " " * indent
    return (head if len(head) == indent else f"  {syntax}{newline}") + newline.join(lines)
