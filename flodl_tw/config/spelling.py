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
    "world-size": "target-ranks",
}


def find_nearest(word: str, names: Collection[str]) -> str | None:
    """Return the name that ``word`` abbreviates or most resembles, or None if none is close."""
    from difflib import get_close_matches

    word = word.lower().replace("_", "-")
    longer = [name for name in names if len(word) > 2 and (name.startswith(word) or name.endswith(f"-{word}"))]
    return next(iter(get_close_matches(word, longer or names, 1, 0 if longer else 0.7)), None)


def suggest_command(word: str, flags: Iterable[str]) -> str:
    """Return a hint for a first argument that is neither a command nor one of ``flags``."""
    from flodl_tw.config.help import ALL_COMMANDS

    if word.endswith(".py") or any(
        word.partition("=")[0].replace("_", "-") in option.flags for option in ALL_COMMANDS["launch"].options
    ):
        return "put a command first, such as flodl-tw launch"
    nearest = _SYNONYMS.get(word) or find_nearest(word, [*ALL_COMMANDS, *flags])
    return f"did you mean {nearest}?" if nearest else "flodl-tw --help lists the commands"


def suggest_option(arguments: Iterable[str], command: Command) -> str:
    """Return a question or statement that corrects the first unknown option in ``arguments``, or an empty string."""
    from flodl_tw.config.help import ALL_COMMANDS

    names = ["help", *(option.name for option in command.options)]
    for typed in (argument.partition("=")[0].lstrip("-") for argument in arguments if argument.startswith("-")):
        word = typed.replace("_", "-")
        if word not in names and _OPTION_SYNONYMS.get(word) in names:
            return f"did you mean --{_OPTION_SYNONYMS[word]}?"
        owners = [name for name, other in ALL_COMMANDS.items() if any(word == item.name for item in other.options)]
        hints = [f"--{word} belongs to flodl-tw {', '.join(owners)}"] if owners and word not in names else []
        if nearest := find_nearest(word, names):
            hints.append(f"did you mean --{nearest}?")
        if hints:
            return "; ".join(hints)
    return ""
