"""Suggests what a mistyped command or option was meant to be. Imports are deferred to save startup time."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Final

from flodl_tw.config.option import Command

_SYNONYMS: Final = {
    **dict.fromkeys(("stop", "kill", "cancel"), "abort"),
    **dict.fromkeys(("list", "ls", "ps", "history"), "jobs"),
}
_OPTION_SYNONYMS: Final = {
    **dict.fromkeys(("host", "bind", "listen", "address"), "interface"),
    **dict.fromkeys(("quorum", "min-ranks"), "min-rank-start"),
    **dict.fromkeys(("retries", "max-retries"), "max-restarts"),
    "world-size": "target-ranks",
}


def find_nearest(word: str, names: Collection[str]) -> str | None:
    """Return the name that ``word`` abbreviates or most resembles, or None if none is close."""
    from difflib import get_close_matches

    word = word.lower().replace("_", "-")
    longer = [name for name in names if len(word) > 2 and (name.startswith(word) or name.endswith(f"-{word}"))]
    if longer:
        return get_close_matches(word, longer, n=1, cutoff=0)[0]
    matches = get_close_matches(word, names, n=1, cutoff=0.7)
    return matches[0] if matches else None


def suggest_command(word: str, flags: Iterable[str]) -> str:
    """Return a hint for a first argument that is neither a command nor one of ``flags``."""
    from flodl_tw.config.help import ALL_COMMANDS

    flag = word.partition("=")[0].replace("_", "-")
    is_launch_flag = any(flag in option.flags for option in ALL_COMMANDS["launch"].options)
    if word.endswith(".py") or is_launch_flag:
        return "put a command first, such as flodl-tw launch"
    nearest = _SYNONYMS.get(word) or find_nearest(word, [*ALL_COMMANDS, *flags])
    return f"did you mean {nearest}?" if nearest else "flodl-tw --help lists the commands"


def suggest_option(arguments: Iterable[str], command: Command) -> str:
    """Return a question or statement that corrects the first unknown option in ``arguments``, or an empty string."""
    names = ["help", *(option.name for option in command.options)]
    for argument in arguments:
        if not argument.startswith("-"):
            continue
        word = argument.partition("=")[0].lstrip("-").replace("_", "-")
        if hints := _list_hints(word, names):
            return "; ".join(hints)
    return ""


def _list_hints(word: str, names: Collection[str]) -> list[str]:
    """Return the hints for the option ``word``, which was passed to a command that accepts ``names``."""
    hints = []
    if word not in names:
        synonym = _OPTION_SYNONYMS.get(word)
        if synonym in names:
            return [f"did you mean --{synonym}?"]
        if owners := _find_owners(word):
            hints.append(f"--{word} belongs to flodl-tw {', '.join(owners)}")

    if nearest := find_nearest(word, names):
        hints.append(f"did you mean --{nearest}?")
    return hints


def _find_owners(word: str) -> list[str]:
    """Return the commands that have an option with this name."""
    from flodl_tw.config.help import ALL_COMMANDS

    return [name for name, command in ALL_COMMANDS.items() if any(option.name == word for option in command.options)]
