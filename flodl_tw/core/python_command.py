"""Parses the command line of a Python interpreter as CPython does."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

_FLAGS: Final = "bBdEiIOPqRsStuvx"
"""The options that take no value and let the program run."""
_HASH_OPTION: Final = "--check-hash-based-pycs"


def is_python(path: str) -> bool:
    return re.fullmatch(r"python[0-9.]*t?", path.rpartition("/")[2]) is not None


@dataclass(frozen=True, slots=True)
class PythonCommand:
    """The program that an interpreter will run.

    At most one of ``script``, ``module`` and ``code`` is set. None is set if Python reads standard input, or if it
    exits at once because of an option such as ``-V`` or an unknown one.
    """

    options: tuple[str, ...] = ()
    """The interpreter's own options without their values, such as ``("-u", "-W")`` for ``-uWignore``."""
    script: str | None = None
    module: str | None = None
    code: str | None = None

    @classmethod
    def parse(cls, arguments: Sequence[str]) -> PythonCommand:
        """Parse the arguments that follow the interpreter's name."""
        options: list[str] = []
        remaining = iter(arguments)
        argument = next(remaining, "-")
        while argument.startswith("-") and argument != "-":
            # A cluster of flags can end with one other option.
            rest = argument[1:].lstrip(_FLAGS)
            options += [f"-{flag}" for flag in argument[1 : len(argument) - len(rest)]]
            if rest == "-":
                argument = next(remaining, "-")
                break
            name_length = len(rest) if rest.startswith("-") else 1
            option = f"-{rest[:name_length]}"
            attached = rest[name_length:]
            if option == "-m":
                return cls(tuple(options), module=attached or next(remaining, None))
            if option == "-c":
                return cls(tuple(options), code=attached or next(remaining, None))
            if option in ("-W", "-X", _HASH_OPTION):
                options.append(option)
                if not attached:
                    next(remaining, None)
            elif rest:
                return cls((*options, option))
            argument = next(remaining, "-")
        return cls(tuple(options), script=None if argument == "-" else argument)

    @property
    def has_program(self) -> bool:
        return (self.script, self.module, self.code) != (None, None, None)
