"""Decides which module names and environment variables may pass between hosts, for spares to preload.

The same rules apply to both directions: a variable can be a secret, and an import executes code.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from typing import Final

from flodl_tw.agent.rank_site.flodl_import_observer import is_framework
from flodl_tw.agent.warm.reports import Changes
from flodl_tw.core.wire.imports import MAX_IMPORTS_CHARS

_COUNT: Final = "[0-9]{1,3}"
_SWITCH: Final = "[01]|[Tt]rue|[Ff]alse"
SHARED_VARIABLES: Final = {
    **dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS", "TF_CPP_MIN_LOG_LEVEL"), _COUNT),
    **dict.fromkeys(("PYTORCH_NVML_BASED_CUDA_CHECK", "TOKENIZERS_PARALLELISM"), _SWITCH),
    **dict.fromkeys(("PYTORCH_ALLOC_CONF", "PYTORCH_CUDA_ALLOC_CONF"), "expandable_segments:True"),
    "CUBLAS_WORKSPACE_CONFIG": ":4096:8|:16:8",
}
"""Settings that scripts often make before an import, and their allowed values. None can hold a secret or name code."""
_PROGRAM: Final = re.compile(r"__|(cli|commands|convert|examples?|scripts?|tests?|testing)(_|$)")
"""The start of the names of a framework's programs, which may do their work when imported."""


def select_shared(variables: Mapping[str, str | None]) -> dict[str, str | None]:
    return {
        name: value
        for name, value in variables.items()
        if name in SHARED_VARIABLES and value and re.fullmatch(SHARED_VARIABLES[name], value)
    }


def _is_allowed(module: str, requested: Collection[str]) -> bool:
    is_library = all(part.isidentifier() and not _PROGRAM.match(part) for part in module.split("."))
    if not module.isascii():
        return False
    return module in requested or (is_framework(module) and is_library)


def format_imports(changes: Changes, requested: Collection[str]) -> str:
    """Return the text of an Imports frame, with as many of the allowed modules as fit."""
    text = ""
    for module, variables in changes.items():
        if _is_allowed(module, requested):
            entry = module + "".join(f" {name}={value}" for name, value in select_shared(variables).items())
            if len(text) + len(entry) > MAX_IMPORTS_CHARS:
                break
            text += f"{entry},"
    return text.removesuffix(",")


def parse_imports(text: str, requested: Collection[str]) -> Changes:
    """Return the allowed part of another host's list, or nothing if it adds nothing to ``requested``."""
    changes: Changes = {}
    for module, *assignments in (entry.split(" ") for entry in text.split(",")):
        variables = {name: value for name, _, value in (each.partition("=") for each in assignments)}
        if select_shared(variables) != variables:
            # This host does not accept the variable. Without it, this import and later ones could differ.
            break
        if _is_allowed(module, requested):
            changes[module] = dict(variables)
    return changes if any(variables or module not in requested for module, variables in changes.items()) else {}
