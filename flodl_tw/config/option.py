"""Option declarations: the single source for parsing, ``--help`` and ``docs/reference/options.md``.

To add an option, call ``Group.add``, read it with ``options[OPTION]`` and run ``make docs``. Every command that lists
the group then accepts it. These are plain classes because creating dataclasses would slow down every command's startup.
"""

from __future__ import annotations

from typing import Any, Generic, NamedTuple, TypeVar

from flodl_tw.config.value_types import ValueType

Value = TypeVar("Value")
Default = TypeVar("Default")


class Option(Generic[Value, Default]):
    """One option. ``default_help`` describes a default that is computed when the option is used."""

    def __init__(
        self, name: str, kind: ValueType[Value], default: Default, text: str, default_help: str = "", short: str = ""
    ) -> None:
        self.name = name
        self.type = kind
        self.default = default
        self.help = text
        self.default_help = default_help
        self.short = short

    @property
    def flags(self) -> tuple[str, ...]:
        """The spellings on the command line, the short one first."""
        return (f"-{self.short}", f"--{self.name}") if self.short else (f"--{self.name}",)


AnyOption = Option[Any, Any]


class Group:
    """Options that commands accept together. Groups with the same title share a section of the help."""

    def __init__(self, title: str) -> None:
        self.title = title
        self.options: list[AnyOption] = []

    def add(
        self, name: str, kind: ValueType[Value], default: Default, text: str, *, default_help: str = "", short: str = ""
    ) -> Option[Value, Default]:
        option = Option(name, kind, default, text, default_help, short)
        self.options.append(option)
        return option


class Argument(NamedTuple):
    """A positional argument."""

    name: str
    metavar: str
    help: str
    is_required: bool = False


class Command(NamedTuple):
    """A command line. ``example`` follows the command's name; the help lists the ``common`` options first."""

    summary: str
    example: str
    groups: tuple[Group, ...] = ()
    argument: Argument | None = None
    common: tuple[AnyOption, ...] = ()
    has_program: bool = False
    operand: Argument | None = None
    """A required argument that follows ``argument``."""
    usage: str = ""
    """Replaces the generated synopsis."""
    rare: tuple[AnyOption, ...] = ()
    """Options that the help lists after the others."""
    note: str = ""
    """A line that follows the summary in the command's own help."""

    @property
    def options(self) -> list[AnyOption]:
        return [option for group in self.groups for option in group.options]
