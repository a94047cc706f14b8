"""Detects a missing script or module, or a shell script, before any rank starts, because a restart cannot help."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
import warnings
from collections.abc import Sequence
from contextlib import suppress
from importlib.machinery import PathFinder
from importlib.util import find_spec

from flodl_tw.agent.warm.program import find_program_error
from flodl_tw.core.errors import SettingError, TemporaryError
from flodl_tw.core.python_command import PythonCommand
from flodl_tw.core.sanitize import format_value, make_printable
from flodl_tw.launch.other_launchers import SHELL_ADVICE, advise_on_command, is_launcher


def check_script(argv: Sequence[str]) -> None:
    """Raise an error if Python is certain not to run its program. The error's exit status is the same as Python's."""
    # A wrapper may run Python in a container or in another directory.
    if find_program_error(argv):
        return

    python, *arguments = argv
    command = PythonCommand.parse(arguments)
    # launch substitutes ${local_rank}.
    if command.module and "$" not in command.module:
        _check_module(command.module, python)
    elif command.script is not None and "$" not in command.script:
        with suppress(OSError):
            _check_file(command.script, python)


def _check_module(module: str, python: str) -> None:
    top_level, _, _ = module.partition(".")
    if _is_this_python(python) and _is_module_missing(top_level):
        hint = "check the name, and install it or add its directory to PYTHONPATH"
        raise TemporaryError(f"module {format_value(module)}: {python} cannot find it; {hint}")


def _check_file(name: str, python: str) -> None:
    """Raise an error for a command, a missing file or a shell script. An OSError means that the check itself failed."""
    try:
        os.stat(name)
    except FileNotFoundError:
        if is_launcher(name) or _is_command(name, python):
            problem = "it is a command, not a file"
            hint = advise_on_command(name)
        else:
            problem = "there is no such file" + ("" if os.path.isabs(name) else f" in {os.getcwd()}")
            hint = "check the path on every host" + ("" if name.endswith(".py") else ", or use -m for a module")
        raise SettingError("script", format_value(name), problem, hint) from None

    if _is_shell_script(name):
        # This also holds after accelerate launch, which has the same option.
        replacement = f"--no-python bash {make_printable(shlex.quote(name))}"
        hint = f"{SHELL_ADVICE}; otherwise, replace it with {replacement}"
        raise TemporaryError(f"script {format_value(name)}: it is a shell script, not Python; {hint}")


def _is_command(name: str, python: str) -> bool:
    """Return whether ``name`` is on PATH or beside the ranks' interpreter, whose environment may not be active."""
    return os.sep not in name and bool(shutil.which(name) or shutil.which(name, path=os.path.dirname(python)))


def _is_shell_script(name: str) -> bool:
    """Return whether the file has a shell script's suffix and is not valid Python, which may have any suffix."""
    if not (name.endswith((".sh", ".bash")) and os.path.isfile(name)):
        return False
    try:
        with open(name, "rb") as file, warnings.catch_warnings():
            warnings.simplefilter("ignore")
            compile(file.read(), name, "exec", dont_inherit=True)
    except (SyntaxError, ValueError):
        return True
    return False


def _is_this_python(python: str) -> bool:
    """Return whether ``python`` has this process's module search path."""
    has_path_flags = sys.flags.ignore_environment or sys.flags.no_user_site or sys.flags.no_site
    return python == sys.executable and not has_path_flags


def _is_module_missing(name: str) -> bool:
    """Look for a top-level module. Finding a submodule would run its package's code."""
    if not name or name in sys.modules:
        return False
    return not (PathFinder.find_spec(name, [""]) or find_spec(name))
