"""Finds the ``FLODL_TW_*`` variables that no command reads, and suggests what each was meant to be."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from flodl_tw.config.reader import ENVIRONMENT_PREFIX, environment_name
from flodl_tw.config.spelling import find_nearest
from flodl_tw.core.sanitize import MAX_VALUE_CHARS, make_printable
from flodl_tw.core.tokens import TOKEN_VARIABLE, redact_token_like
from flodl_tw.limits import SCALE_VARIABLE

EVENT_VARIABLE: Final = "FLODL_TW_EVENT"
_SET_FOR_CHILDREN: Final = frozenset(
    {
        EVENT_VARIABLE,
        "FLODL_TW_PROBE_SOCKET",
        "FLODL_TW_RANK0_ADDR",
        "FLODL_TW_STEP_FILE",
        "FLODL_TW_TRAINER_JOB",
        "FLODL_TW_TRAINER_STATUS",
        "FLODL_TW_WARM_OBSERVER",
        "FLODL_TW_WARM_SERVER",
    }
)
"""A command that a rank or ``--notify`` starts inherits these."""
_WITH_FLODL_PREFIX: Final = {"token": TOKEN_VARIABLE, "join-token": TOKEN_VARIABLE, "net-timeout-scale": SCALE_VARIABLE}
# Kubernetes sets these for each Service, such as flodl-tw-head. The source is the kubelet's envvars.go at 0359a856.
_SERVICE_NAME: Final = r"_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_[0-9]+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)\Z"
_SERVICE_URLS: Final = ("tcp://", "udp://", "sctp://")


def describe_unknown_variables(environ: Mapping[str, str]) -> list[str]:
    """Return a warning for each unknown variable. It omits the value, which may be a secret."""
    names = {name for name, text in environ.items() if text and name.startswith(ENVIRONMENT_PREFIX)} - _SET_FOR_CHILDREN
    if not names:
        return []
    known = _list_variables()
    unknown = sorted(names.difference(known.values()))
    return [_describe(name, known) for name in unknown if not _is_from_kubernetes(name, environ[name])]


def _list_variables() -> dict[str, str]:
    """Return the variables of all commands, by their spelling as an option."""
    # Imported late, because most commands need only their own options.
    from flodl_tw.config.command_options import COMMANDS
    from flodl_tw.config.controller_options import NAMES, SCOPED

    options = {option.name for command in COMMANDS.values() for option in command.options}
    scoped = {f"controller-{name}" for name in SCOPED}
    return {name: environment_name(name) for name in options | NAMES | scoped} | _WITH_FLODL_PREFIX


def _is_from_kubernetes(name: str, text: str) -> bool:
    is_service_url = name.endswith("_PORT") and text.startswith(_SERVICE_URLS)
    return is_service_url or re.search(_SERVICE_NAME, name) is not None


def _describe(name: str, known: Mapping[str, str]) -> str:
    shown = make_printable(redact_token_like(name), MAX_VALUE_CHARS)
    word = shown.removeprefix(ENVIRONMENT_PREFIX)
    # Only a few of the controller's variables have its name in them.
    unscoped = word.removeprefix("CONTROLLER_").lower().replace("_", "-")
    nearest = unscoped if unscoped in known else find_nearest(word, known)
    hint = f"Did you mean {known[nearest]}?" if nearest else "Remove it, or see flodl-tw --help."
    return f"{shown} has no effect. No flodl-tw command reads it. {hint}"
