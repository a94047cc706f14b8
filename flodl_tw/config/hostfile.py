"""Reads DeepSpeed's and Open MPI's hostfile: one ``[USER@]HOST [slots=N]`` per line."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from flodl_tw.config.reader import parse_value
from flodl_tw.config.value_types import Integer
from flodl_tw.core.addresses import is_address
from flodl_tw.core.encoding import detect_encoding
from flodl_tw.core.errors import SettingError
from flodl_tw.core.membership.ledger import MAX_DEVICES
from flodl_tw.core.sanitize import format_value
from flodl_tw.core.tokens import format_path

MAX_BYTES: Final = 1 << 20
_TARGET: Final = re.compile(r"(?:\w[\w.@+\\-]{0,254}@)?([\w:][\w.:%+-]{0,254})", re.ASCII)
_KEYS: Final = ("slots", "max_slots")


@dataclass(frozen=True, slots=True)
class SshHost:
    """A host to start. It joins as ``name``, and ``target`` is ssh's destination. ``slots`` is its number of ranks."""

    name: str
    target: str
    slots: int | None = None
    ssh_options: tuple[str, ...] = ()
    directory: str = ""
    devices: tuple[int, ...] | None = None
    environ: Mapping[str, str] = field(default_factory=dict)
    has_tunnel: bool = False


def parse_target(target: str, source: str) -> str:
    """Return the host in ``[USER@]HOST``. Raise SettingError if ssh or a ProxyCommand could misread the target."""
    found = _TARGET.fullmatch(target)
    if found is None:
        raise SettingError(source, format_value(target), "expected HOST or USER@HOST", "name one host in full")
    if ":" in found[1] and not is_address(found[1]):
        hint = "write a number of ranks as HOST slots=N, and set a port in ~/.ssh/config"
        raise SettingError(source, format_value(target), "a host name has no colon", hint)
    return found[1]


def read_hostfile(path: str, option: str) -> list[SshHost]:
    try:
        with open(path, "rb") as file:
            data = file.read(MAX_BYTES + 1)
    except OSError as error:
        raise SettingError(option, format_path(path), f"cannot be read ({error.strerror})", "check the path") from None
    if len(data) > MAX_BYTES:
        raise SettingError(option, format_path(path), f"it exceeds {MAX_BYTES} bytes", "check the path")
    return parse_hostfile(data, f"{option} {format_path(path)}")


def parse_hostfile(data: bytes, source: str) -> list[SshHost]:
    """Return the hosts in the file's order. Raise a SettingError that names the line of a mistake."""
    hosts, lines = [], dict[str, int]()
    # Comments may be in any encoding.
    for number, line in enumerate(re.split(r"\r\n?|\n", data.decode(detect_encoding(data), "replace")), 1):
        # Concatenated files have a byte order mark in the middle.
        words = re.sub(r"\s*=\s*", "=", " ".join(line.lstrip("\ufeff").partition("#")[0].split())).split()
        if not words:
            continue
        location = f"{source}, line {number}:"
        name = parse_target(words[0], location)
        if (first := lines.setdefault(name.lower(), number)) != number:
            hint = "list each host once, with slots=N for its number of ranks"
            raise SettingError(location, format_value(name), f"it is also on line {first}", hint)
        hosts.append(SshHost(name, words[0], _parse_slots(words[1:], location)))
    if not hosts:
        raise SettingError(source, "", "it lists no host", "add one line per host, such as node-a slots=8")
    return hosts


def _parse_slots(words: list[str], location: str) -> int | None:
    """Return ``slots``. As in Open MPI, it defaults to ``max_slots``."""
    values: dict[str, int] = {}
    for word in words:
        key, _, text = word.partition("=")
        if (name := key.lower().replace("-", "_")) not in _KEYS or name in values:
            hint = "write one host per line, such as node-a slots=8"
            raise SettingError(location, format_value(word), "expected a single slots=N after the host", hint)
        values[name] = parse_value(Integer(1), f"{location} {key}", text)
    slots = values.get("slots", values.get("max_slots"))
    limit = min(values.get("max_slots", MAX_DEVICES), MAX_DEVICES)
    if slots is not None and slots > limit:
        raise SettingError(f"{location} slots", slots, f"it exceeds the maximum of {limit}", "lower it")
    return slots
