"""Reads ``flodl-tw join`` settings from the ``join:`` block of an ``fdl.yml``.

As in ``fdl join``, nothing is expanded, paths are relative to the working directory and the default port is flodl's.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from flodl_tw.config.cluster_file import read_devices
from flodl_tw.config.command_options import COMMANDS
from flodl_tw.config.reader import SourcedValue
from flodl_tw.config.token_file import token_permission_warning
from flodl_tw.config.yaml_document import read_document
from flodl_tw.config.yaml_nodes import Block, YamlValue, list_inheritance_warnings, list_unexpanded
from flodl_tw.core.addresses import FDL_PORT, MAX_PORT, parse_endpoint
from flodl_tw.core.tokens import REDACTED

# These come from the join block of flodl's fdl.yml, checked against flodl 0.8.0.
IGNORED_KEYS: Final = ("ssh", "bin", "source", "libtorch", "data_source", "sig_probe")
"""Keys that only ``fdl join`` uses, to fetch, build, mount and open tunnels."""


@dataclass(frozen=True, slots=True)
class JoinFile:
    """The parsed ``join:`` block of ``fdl.yml``, with option values by long name and warnings in ``notes``.

    The token and controller are parsed on demand, so they may be placeholders if they are set elsewhere.
    """

    block: Block = field(repr=False)
    options: Mapping[str, SourcedValue]
    args: tuple[str, ...]
    notes: tuple[str, ...]
    reload: Callable[[], JoinFile]
    """Reads the file again."""

    def token(self) -> bytes | None:
        return self.block.get("token", lambda value: value.as_token(REDACTED))

    def controller(self) -> tuple[str, int] | None:
        value = self.block.values.get("controller")
        if value is None:
            return None
        if "ssh" in self.block.values:
            # The address is only valid at the far end of the SSH tunnel.
            problem = "flodl-tw does not open SSH tunnels"
            raise self.block.values["ssh"].location.error(problem, "open one and pass its address as HOST[:PORT]")
        try:
            return parse_endpoint(value.as_scalar_str(), FDL_PORT)
        except ValueError:
            problem = f"expected HOST or HOST:PORT with a port from 1 to {MAX_PORT}"
            raise value.error(problem, "use the controller's address") from None

    def command(self, program: Sequence[str]) -> tuple[list[str], list[str]]:
        """Return the command and any warnings. The file's ``args`` apply only if ``program`` has no arguments."""
        if len(program) == 1:
            return [*program, *self.args], []
        if not self.args or not program:
            return list(program), []
        location = self.block.values["args"].location
        return list(program), [f"{location}: ignored because PROGRAM has its own arguments"]


def read_join_file(path: str, option: str) -> JoinFile:
    """Read the file named by ``option``. Raise SettingError if it is invalid."""
    root = read_document(path, option, "join")
    value = root.entries().get("join")
    if value is None or value.kind == "null":
        raise root.location.error("no join: block", "use a file that has one")
    block = value.block((*KEYS, *IGNORED_KEYS), [item.name for item in COMMANDS["join"].options])

    notes = [*_list_ignored(block), *list_inheritance_warnings(root)]
    warning = token_permission_warning(option, path) if "token" in block.values else None
    if warning is not None:
        notes.append(warning)
    notes += _list_unexpanded_values(block)

    return JoinFile(
        block=block,
        options=block.options(_OPTIONS),
        args=block.get("args", _read_args) or (),
        notes=tuple(notes),
        reload=partial(read_join_file, path, option),
    )


def _list_ignored(block: Block) -> Iterator[str]:
    """Yield one warning about the keys that only ``fdl join`` uses, if there are any."""
    ignored = [key for key in block.values if key in IGNORED_KEYS]
    if ignored:
        yield f"{block.location}: flodl-tw ignores {', '.join(ignored)}"


def _list_unexpanded_values(block: Block) -> Iterator[str]:
    values = [block.values.get(key) for key in ("controller", "host", "data_path")]
    args = block.values.get("args")
    if args is not None:
        values.extend(args.items() if args.scalar is None else [args])
    return list_unexpanded(values)


def _read_args(value: YamlValue) -> tuple[str, ...]:
    """Return the items of a list, or split a string as a shell would."""
    if value.scalar is None:
        return tuple(item.as_scalar_str() for item in value.items())
    text = value.as_scalar_str()
    try:
        return tuple(shlex.split(text))
    except ValueError:
        raise value.error("has an unclosed quote or escape", "close it, or write the arguments as a list") from None


def _format_devices(value: YamlValue) -> str:
    devices = read_devices(value)
    # An empty list leaves the option unset, which selects all devices.
    return "all" if devices is None else ",".join(map(str, devices))


_OPTIONS: Final[Mapping[str, Callable[[YamlValue], object]]] = {
    "host": YamlValue.as_nonblank_str,
    "devices": _format_devices,
    "persist": YamlValue.as_bool,
    # Symbolic links are not resolved.
    "data_path": lambda value: Path(value.as_nonblank_str()).absolute(),
    # repr() round-trips a float exactly.
    "gpu_ram_share": lambda value: repr(value.as_fraction()).removesuffix(".0"),
}
KEYS: Final = ("controller", "token", *_OPTIONS, "args")
