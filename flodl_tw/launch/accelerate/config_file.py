"""Looks for the mistake in a file that Accelerate has failed on. Its own errors seldom name the file or the key."""

from __future__ import annotations

import re
import reprlib
from pathlib import Path
from typing import Final

import yaml

from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.tokens import format_path

NUMBER_KEYS: Final = ("num_processes", "num_machines", "machine_rank")
MAX_VALUE_CHARS: Final = 40
_GPU_IDS: Final = re.compile(r"all|.*[0-9].*")


def suggest_fix(path: str) -> str:
    """Return a hint that names the file, and the key if one has an unusable value."""
    file = format_path(path)
    general_hint = f"check its options and {file}"
    try:
        # Reading a pipe would block.
        if not Path(path).is_file():
            return general_hint
        config = yaml.safe_load(Path(path).read_text(encoding="utf-8"))
    except UnicodeDecodeError:
        return f"{file} is not UTF-8, so save it as UTF-8"
    except (OSError, ValueError, RecursionError, yaml.YAMLError):
        return general_hint

    if not isinstance(config, dict):
        return f"{file} has no keys, so create it with accelerate config"
    fix = _suggest_value_fix(config)
    return general_hint if fix is None else f"in {file}, {fix}"


def _suggest_value_fix(config: dict[object, object]) -> str | None:
    for key in NUMBER_KEYS:
        value = config.get(key)
        if value is not None and not isinstance(value, int):
            return f"change {key} from {_quote(value)} to a whole number without quotes"

    gpu_ids = config.get("gpu_ids")
    if gpu_ids is not None and not (isinstance(gpu_ids, str) and _GPU_IDS.fullmatch(gpu_ids)):
        return f"change gpu_ids from {_quote(gpu_ids)} to all, or to IDs in quotes, such as '0,1'"
    return None


def _quote(value: object) -> str:
    return make_printable(reprlib.repr(value), MAX_VALUE_CHARS)
