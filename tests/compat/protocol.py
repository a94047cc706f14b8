"""Describe the fields of flodl-tw's own protocol, so that a released number keeps its meaning.

``python -m tests.compat.protocol`` saves the description of the current number. Run it only to make a release.
"""

from __future__ import annotations

import json
import pkgutil
from dataclasses import MISSING, fields, is_dataclass
from enum import Enum
from importlib import import_module
from pathlib import Path
from typing import Any, get_args, get_origin, get_type_hints

from tests.compat import DATA
from tests.compat.api import load, to_json

DIRECTORY = DATA / "protocols"
OTHER_PAYLOADS = (
    "core.wire.assignment:Group",
    "core.wire.host_changes:HostChanges",
    "core.wire.negotiation:JoinOptions",
    "core.wire.progress:ProgressReport",
    "core.wire.progress:RankSample",
    "core.wire.rank_errors:RankError",
    "core.wire.stacks:RankStack",
    "core.wire.startup:Listeners",
)
"""The types that travel in the envelope, in a reply, or in a frame with a codec of its own."""


def describe_type(kind: Any) -> Any:
    """Return the fields, values or arguments of a type, without the names of our classes."""
    if get_origin(kind) is not None:
        return [get_origin(kind).__name__.removesuffix("Type"), *map(describe_type, get_args(kind))]
    if isinstance(kind, type) and issubclass(kind, Enum):
        return [member.value for member in kind]
    if is_dataclass(kind):
        defaults = {field.name: field.default for field in fields(kind)}
    elif hasattr(kind, "_fields"):
        defaults = {name: kind._field_defaults.get(name, MISSING) for name in kind._fields}
    else:
        return getattr(kind, "__name__", "...")

    # A list keeps the order, in which a named tuple is sent.
    hints = get_type_hints(kind)
    return [
        [name, describe_type(hints[name]), *([] if default is MISSING else [to_json(default)])]
        for name, default in defaults.items()
    ]


def describe_protocol() -> dict[str, Any]:
    package = load("core.wire:")
    for module in pkgutil.iter_modules(package.__path__):
        # Each frame registers itself when its module is imported.
        import_module(f"{package.__name__}.{module.name}")

    frames = load("core.wire.extensions:_FRAME_TYPES")
    description = {
        f"frame {kind.value}": describe_type(frames.get(kind)) for kind in load("core.wire.framing:FrameKind")
    }
    description |= {path.partition(":")[2]: describe_type(load(path)) for path in OTHER_PAYLOADS}

    sample = load("core.wire.progress:RankSample")("a", "S", {1: 2}, *range(3, 9))
    progress = load("core.wire.progress:encode_progress")(1, 2, 3, 4, [sample], has_yielded=True, has_worked=True)
    return description | {"progress": progress.hex()}


def save_protocol(directory: Path) -> None:
    directory.mkdir(exist_ok=True)
    lines = ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in describe_protocol().items())
    with (directory / f"{load('core.wire.negotiation:PROTOCOL')}.json").open("x") as file:
        file.write(f"{{\n{lines}\n}}\n")


if __name__ == "__main__":
    save_protocol(DIRECTORY)
