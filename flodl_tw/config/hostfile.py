"""Reads the hostfiles of DeepSpeed, MPI and PBS: lines of ``[USER@]HOST``, ``HOST slots=N`` or ``HOST:N``."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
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
_COUNTED: Final = re.compile(r"(?P<user>.*@)?(?:\[(?P<ipv6>.*:.*)\]|(?P<name>[^:]+)):(?P<slots>[0-9]+)")
"""``HOST:N``. An IPv6 address needs brackets, because its last group may look like a number."""
_SSH_PORT: Final = 22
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
    library: str = ""
    """A directory to add to LD_LIBRARY_PATH, relative to ``directory``."""
    ssh_config: str = field(default="", repr=False)
    """The output of ``ssh -G`` for this host."""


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
    hosts: dict[str, SshHost] = {}
    first_lines: dict[str, int] = {}
    has_slots_key: set[str] = set()
    has_repeats = False
    # Comments may be in any encoding.
    for number, line in enumerate(re.split(r"\r\n?|\n", data.decode(detect_encoding(data), "replace")), 1):
        words = _split_words(line)
        if not words:
            continue
        location = f"{source}, line {number}:"
        host = _parse_line(words, location)
        key = host.name.lower()
        if words[1:]:
            has_slots_key.add(key)
        if (first := first_lines.setdefault(key, number)) != number:
            earlier = hosts[key]
            has_repeats = True
            host_slots = (earlier.slots or 1) + (host.slots or 1)
            # DeepSpeed and Open MPI also refuse a second slots=N.
            if key in has_slots_key or earlier.target.lower() != host.target.lower() or host_slots > MAX_DEVICES:
                hint = f"list each host once, with slots=N for its number of ranks (at most {MAX_DEVICES})"
                raise SettingError(location, format_value(host.name), f"it is also on line {first}", hint)
            host = replace(earlier, slots=host_slots)
        hosts[key] = host
    if not hosts:
        raise SettingError(source, "", "it lists no host", "add one line per host, such as node-a slots=8")
    # In a file with one line per rank, a host that is listed once has one rank.
    return [replace(host, slots=host.slots or 1) if has_repeats else host for host in hosts.values()]


def _split_words(line: str) -> list[str]:
    """Return the words before any comment. ``slots = 8`` becomes one word."""
    # Concatenated files have a byte order mark in the middle.
    text = line.lstrip("\ufeff").partition("#")[0]
    # The pattern would take quadratic time on a long run of whitespace.
    single_spaced = " ".join(text.split())
    return re.sub(r"\s*=\s*", "=", single_spaced).split()


def _parse_line(words: list[str], location: str) -> SshHost:
    found = _COUNTED.fullmatch(words[0])
    if found is None:
        return SshHost(parse_target(words[0], location), words[0], _parse_slots(words[1:], location))
    target = (found["user"] or "") + (found["ipv6"] or found["name"])
    slots = parse_value(Integer(1), f"{location} slots", found["slots"])
    hint = "write a number of ranks as HOST slots=N, and set a port in ~/.ssh/config"
    if slots == _SSH_PORT or slots > MAX_DEVICES:
        raise SettingError(location, format_value(words[0]), f"{slots} looks like a port, not a number of ranks", hint)
    if words[1:]:
        raise SettingError(location, format_value(" ".join(words)), "expected nothing after HOST:N", hint)
    return SshHost(parse_target(target, location), target, slots)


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
