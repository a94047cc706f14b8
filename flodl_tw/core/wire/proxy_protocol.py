"""A strict codec for HAProxy's PROXY protocol, versions 1 and 2. TLV extensions are skipped."""

from __future__ import annotations

import ipaddress
import re
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from flodl_tw.core.addresses import MAX_PORT, classify
from flodl_tw.core.errors import WireError

Endpoint = tuple[str, int]
Network = ipaddress.IPv4Network | ipaddress.IPv6Network
MAX_V1_BYTES: Final = 107  # Includes the CRLF.
MAX_V2_BYTES: Final = 4096  # After the fixed part of the header.
UNKNOWN: Final = ("0.0.0.0", 0)  # noqa: S104  nothing is bound to it
"""Placeholder for a client that the proxy cannot identify. It matches no member and is not local."""

_START: Final = b"PROXY "
_SIGNATURE: Final = b"\r\n\r\n\0\r\nQUIT\n"
_FIXED: Final = struct.Struct("!12sBBH")
_LOCAL: Final = 0x20
_PROXY: Final = 0x21
_TCP4: Final = 0x11
_TCP6: Final = 0x21
_UNIX: Final = 0x31
_UNSPECIFIED: Final = 0x00
_PORT = re.compile(rb"0|[1-9][0-9]{0,4}")
_MAPPED_PREFIX_LENGTH: Final = 96  # IPv4-mapped addresses are in ::ffff:0:0/96.


@dataclass(frozen=True, slots=True)
class ProxyHeader:
    """A parsed header of ``size`` bytes. Both endpoints are None for the proxy's own connections."""

    size: int
    source: Endpoint | None = None
    target: Endpoint | None = None


def read_header(data: bytes) -> ProxyHeader | None:
    """Parse the header at the start of ``data``. Return None if incomplete; raise WireError if invalid."""
    if data.startswith(_START[: len(data)]):
        return _parse_v1(data)
    if data.startswith(_SIGNATURE[: len(data)]):
        return _parse_v2(data)
    raise WireError(f"expected a PROXY header, got {data[:12].hex()}")


def _parse_v1(data: bytes) -> ProxyHeader | None:
    end = data.find(b"\r\n", 0, MAX_V1_BYTES)
    if end < 0:
        if len(data) >= MAX_V1_BYTES:
            raise WireError(f"PROXY header has no CRLF in its first {MAX_V1_BYTES} bytes")
        return None
    size = end + 2
    fields = data[:end].split(b" ")
    if fields[1] == b"UNKNOWN":
        return ProxyHeader(size, UNKNOWN)
    if fields[1] not in (b"TCP4", b"TCP6") or len(fields) != 6:
        raise WireError("PROXY header must be UNKNOWN, or TCP4 or TCP6 with two addresses and two ports")
    kind = ipaddress.IPv4Address if fields[1] == b"TCP4" else ipaddress.IPv6Address
    endpoints = [
        (_parse_address(kind, address), _parse_port(port))
        for address, port in zip(fields[2:4], fields[4:6], strict=True)
    ]
    return ProxyHeader(size, *endpoints)


def _parse_address(kind: type[ipaddress.IPv4Address | ipaddress.IPv6Address], text: bytes) -> str:
    try:
        # Reject zone IDs, which are meaningful only on the proxy's machine.
        return str(kind(text.decode("ascii").replace("%", " ")))
    except ValueError:
        raise WireError(f"PROXY header has an invalid address {text[:45]!r}") from None


def _parse_port(text: bytes) -> int:
    if not _PORT.fullmatch(text) or int(text) > MAX_PORT:
        raise WireError(f"PROXY header has an invalid port {text[:45]!r}")
    return int(text)


def _parse_v2(data: bytes) -> ProxyHeader | None:
    if len(data) < _FIXED.size:
        return None
    _, command, family, length = _FIXED.unpack_from(data)
    if command not in (_LOCAL, _PROXY):
        raise WireError(f"PROXY header has version and command {command:#04x}, expected 0x20 or 0x21")
    if length > MAX_V2_BYTES:
        raise WireError(f"PROXY header declares {length} bytes, over the limit of {MAX_V2_BYTES}")
    size = _FIXED.size + length
    if len(data) < size:
        return None
    if command == _LOCAL:
        return ProxyHeader(size)
    if family in (_UNIX, _UNSPECIFIED):
        return ProxyHeader(size, UNKNOWN)
    if family not in (_TCP4, _TCP6):
        raise WireError(f"PROXY header has family {family:#04x}, which is not a stream protocol")
    width = 4 if family == _TCP4 else 16
    if length < 2 * width + 4:
        raise WireError(f"PROXY header of {length} bytes is too short for its addresses")
    source, target, *ports = struct.unpack_from(f"!{width}s{width}sHH", data, _FIXED.size)
    return ProxyHeader(
        size, (str(ipaddress.ip_address(source)), ports[0]), (str(ipaddress.ip_address(target)), ports[1])
    )


def write_header(source: Endpoint | None, target: Endpoint) -> bytes:
    """Encode a version 1 header. ``source`` is None for a Unix socket client."""
    if source is None or source == UNKNOWN:
        return _START + b"UNKNOWN\r\n"
    hosts = [ipaddress.ip_address(host.partition("%")[0]) for host, _ in (source, target)]
    if len({host.version for host in hosts}) > 1:
        # Both addresses must have the same family.
        hosts = [ipaddress.ip_address(f"::ffff:{host}") if host.version == 4 else host for host in hosts]
    return f"PROXY TCP{hosts[0].version} {hosts[0]} {hosts[1]} {source[1]} {target[1]}\r\n".encode()


def parse_networks(text: str) -> tuple[Network, ...]:
    """Parse comma-separated networks, or raise ValueError."""
    return tuple(_parse_network(item.strip()) for item in text.split(","))


def _parse_network(text: str) -> Network:
    network = ipaddress.ip_network(text)
    mapped = network.network_address.ipv4_mapped if isinstance(network, ipaddress.IPv6Network) else None
    if mapped is None or network.prefixlen < _MAPPED_PREFIX_LENGTH:
        return network
    # Peer addresses are normalized to IPv4, so networks must be too.
    return ipaddress.ip_network((mapped, network.prefixlen - _MAPPED_PREFIX_LENGTH))


def is_in_networks(host: str, networks: Iterable[Network]) -> bool:
    address = ipaddress.ip_address(classify(host).text.partition("%")[0])
    return any(address in network for network in networks)
