"""Predicts the address on which Gloo or NCCL listens. These functions block."""

from __future__ import annotations

import linecache
import socket
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from flodl_tw.core.addresses import LOOPBACK, classify
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.startup import GLOO, NCCL, VARIABLES, Endpoint
from flodl_tw.net.interfaces import Interface, has_thread

GLOO_THREAD: Final = "gloo_tcp_loop"
NCCL_CONF: Final = "/etc/nccl.conf"
# This is the order of ncclFindInterfaces in NCCL's src/misc/socket.cc, checked against commit 006b6bc7. That commit
# does not treat virbr specially, as later ones do.
NCCL_PREFERENCES: Final = ("ib", "^docker,lo,virbr", "docker", "lo", "virbr")


def predict_gloo(interfaces: Sequence[Interface], environ: Mapping[str, str]) -> Endpoint:
    """Return the first named interface, or else the first local address of the machine's name, or else loopback."""
    if setting := environ.get(VARIABLES[GLOO]):
        # Reverse the list so that each interface keeps its first address.
        addresses = {interface.name: interface.address for interface in reversed(interfaces)}
        names = setting.rstrip(",").split(",")
        if not all(name in addresses for name in names):
            return Endpoint(setting=setting)
        return Endpoint(names[0], addresses[names[0]], setting=setting)

    owners = {interface.address: interface.name for interface in interfaces}
    with suppress(OSError, UnicodeError):
        for *_, socket_address in socket.getaddrinfo(socket.gethostname(), None, type=socket.SOCK_STREAM):
            address = str(socket_address[0])
            if address in owners or classify(address).loopback:
                return Endpoint(owners.get(address, "lo"), address)
    return Endpoint("lo", LOOPBACK)


def predict_nccl(interfaces: Sequence[Interface], environ: Mapping[str, str]) -> Endpoint:
    """Return the first interface that the variable selects. By default, prefer InfiniBand and avoid virtual ones."""
    environ = {**read_nccl_files(environ), **environ}
    setting = environ.get(VARIABLES[NCCL], "")
    needs_ipv6 = {"AF_INET": False, "AF_INET6": True}.get(environ.get("NCCL_SOCKET_FAMILY", ""))
    patterns = (setting,) if setting else NCCL_PREFERENCES

    for pattern in patterns:
        # Whether NCCL skips an interface without a carrier depends on its version, so those come last.
        for name, address, _ in sorted(interfaces, key=lambda interface: not interface.is_running):
            is_ipv6 = ":" in address
            is_allowed_family = needs_ipv6 is None or needs_ipv6 == is_ipv6
            if is_allowed_family and _is_selected(name, pattern):
                return Endpoint(name, address, setting=setting)
    return Endpoint(setting=setting)


def is_gloo_running(frames: Sequence[StackFrame], sessions: Collection[int]) -> bool:
    """Return whether the ranks use Gloo. ``frames`` has the innermost frame of each rank."""
    # Older releases, such as torch 2.6, do not name the thread. Gloo connects in the group's constructor.
    is_connecting = any("ProcessGroupGloo(" in linecache.getline(frame.file, frame.line) for frame in frames)
    return is_connecting or has_thread(sessions, GLOO_THREAD)


def is_address_in_use(address: str, listening: Collection[str], interfaces: Sequence[Interface]) -> bool:
    """Return whether the ranks' listeners confirm a backend's predicted address."""
    if address not in listening:
        return False
    # Debuggers and NCCL's RAS service listen on loopback. If the ranks also listen elsewhere, the backend may be there.
    others = {interface.address for interface in interfaces if not classify(interface.address).loopback}
    return not classify(address).loopback or others.isdisjoint(listening)


def _is_selected(name: str, pattern: str) -> bool:
    """Match a list of prefixes. A leading ``^`` inverts the list, and ``=`` requires exact names."""
    listed = pattern.removeprefix("^")
    items = tuple(filter(None, listed.removeprefix("=").split(",")))
    is_listed = name in items if listed.startswith("=") else name.startswith(items)
    return not is_listed if pattern.startswith("^") else is_listed


def read_nccl_files(environ: Mapping[str, str]) -> dict[str, str]:
    values: dict[str, str] = {}
    for path in (environ.get("NCCL_CONF_FILE") or f"{environ.get('HOME', '')}/.nccl.conf", NCCL_CONF):
        with suppress(OSError):
            for line in Path(path).read_text(errors="replace").splitlines():
                name, _, value = line.partition("=")
                values.setdefault(name, value)
    return values
