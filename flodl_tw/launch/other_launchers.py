"""Advice for a command in place of a script, and a warning if the ranks would run another launcher.

The advice must never lead to a launcher inside a rank. Such a job trains, but nothing watches its real ranks, and a
failure is blamed on the wrong one.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import dropwhile
from typing import Final

from flodl_tw.core.python_command import PythonCommand, is_python

SHELL_ADVICE: Final = "if it calls a launcher such as torchrun, use flodl-tw launch on that line instead"
_SHELLS: Final = ("sh", "bash", "dash", "zsh")
_REMOVE: Final = "remove it, because flodl-tw launch replaces it, as in flodl-tw launch --nproc-per-node 8 train.py"
_ACCELERATE: Final = "write the command as flodl-tw launch accelerate launch train.py"
_LAUNCHERS: Final = {
    **dict.fromkeys(("torchrun", "torch.distributed.run", "torch.distributed.launch"), _REMOVE),
    **dict.fromkeys(("deepspeed", "deepspeed.launcher.runner", "deepspeed.launcher.launch"), _REMOVE),
    **dict.fromkeys(("mpirun", "mpiexec"), _REMOVE),
    **dict.fromkeys(("accelerate", "accelerate-launch"), _ACCELERATE),
    **dict.fromkeys(("accelerate.commands.launch", "accelerate.commands.accelerate_cli"), _ACCELERATE),
    "fabric": "remove fabric run, and set its variables, as in LT_CLI_USED=1 LT_DEVICES=8 flodl-tw launch "
    "--nproc-per-node 8 train.py",
    "trl": "run its training module instead, as in flodl-tw launch -m trl.scripts.sft for trl sft",
    "srun": "put it first, as in srun flodl-tw launch train.py",
}
"""The advice for each command or module that starts ranks itself."""


def is_launcher(name: str) -> bool:
    return name in _LAUNCHERS


def advise_on_command(name: str) -> str:
    """Return what to run instead of this command."""
    if name in _LAUNCHERS:
        return _LAUNCHERS[name]
    if name == "env":
        return "put it and its variables before flodl-tw"
    if name in _SHELLS:
        return f"check its script: {SHELL_ADVICE}; otherwise, add --no-python directly before {name}"
    return "run its training module with -m, as in -m trl.scripts.sft; use --no-python only if it starts no launcher"


def advise_on_interpreter(arguments: Sequence[str]) -> str:
    """Return what to run instead of Python with these arguments."""
    name = _name_python_program(arguments)
    if name in _LAUNCHERS:
        return f"remove it. {name} is a launcher too: {_LAUNCHERS[name]}"
    return "remove it, and keep the rest of the command; to choose the interpreter, set PYTHON_EXEC"


def check_nested_launcher(script: Sequence[str]) -> list[str]:
    """Return a warning if the ranks' script, module or command is a launcher. Such a job may work, so it still runs."""
    name = _name_program(script)
    if name not in _LAUNCHERS or (name == "accelerate" and "launch" not in script):
        return []

    problem = f"{name} is a launcher too, so its ranks are not monitored, and a failure may be blamed on the wrong rank"
    return [f"{problem}; {_LAUNCHERS[name]}"]


def _name_program(words: Sequence[str]) -> str:
    """Return the name of the command, script or module that these words run, even through env or Python."""
    name = os.path.basename(words[0]) if words else ""
    if name == "env":
        command = dropwhile(lambda word: "=" in word, words[1:])
        return _name_program(list(command))
    if is_python(name):
        return _name_python_program(words[1:])
    return name


def _name_python_program(arguments: Sequence[str]) -> str:
    command = PythonCommand.parse(arguments)
    return command.module or os.path.basename(command.script or "")
