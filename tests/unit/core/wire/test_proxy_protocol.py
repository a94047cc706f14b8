"""PROXY protocol headers and trusted networks."""

from __future__ import annotations

import ipaddress
import struct
import unittest

from hypothesis import given
from hypothesis import strategies as st

from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.proxy_protocol import (
    MAX_V1_BYTES,
    MAX_V2_BYTES,
    UNKNOWN,
    Endpoint,
    ProxyHeader,
    is_in_networks,
    parse_networks,
    read_header,
    write_header,
)

SIGNATURE = b"\r\n\r\n\0\r\nQUIT\n"
V4, V6 = st.ip_addresses(v=4), st.ip_addresses(v=6)
PORTS = st.integers(0, 65535)


def binary(command: int, family: int, body: bytes, length: int | None = None) -> bytes:
    """Build a version 2 header."""
    return SIGNATURE + struct.pack("!BBH", command, family, len(body) if length is None else length) + body


TCP4 = b"\x0a\0\0\x05\x0a\0\0\x64" + struct.pack("!HH", 40000, 29500)
FROM, TO = ("10.0.0.5", 40000), ("10.0.0.100", 29500)
LONG = "ffff:" * 7 + "ffff"
VALID: tuple[tuple[bytes, Endpoint | None, Endpoint | None], ...] = (
    (b"PROXY TCP4 10.0.0.5 10.0.0.100 40000 29500\r\n", FROM, TO),
    (b"PROXY TCP6 fd00::5 fd00::1 0 65535\r\n", ("fd00::5", 0), ("fd00::1", 65535)),
    (f"PROXY TCP6 {LONG} {LONG} 65535 65535\r\n".encode(), (LONG, 65535), (LONG, 65535)),
    (b"PROXY UNKNOWN\r\n", UNKNOWN, None),
    (b"PROXY UNKNOWN ffff::1 whatever it says\r\n", UNKNOWN, None),
    (binary(0x21, 0x11, TCP4), FROM, TO),
    (binary(0x21, 0x11, TCP4 + b"\x03\0\x04abcd"), FROM, TO),
    (binary(0x21, 0x21, b"\xfd" + bytes(14) + b"\1" + bytes(15) + b"\1\0\1\0\2"), ("fd00::1", 1), ("::1", 2)),
    (binary(0x20, 0x00, b""), None, None),
    (binary(0x20, 0x11, TCP4), None, None),
    (binary(0x21, 0x00, b"anything"), UNKNOWN, None),
    (binary(0x21, 0x31, bytes(216)), UNKNOWN, None),
)
INVALID = (
    b"GET / HTTP/1.1\r\n",
    b"\xe3\x17\x0d\xf1",
    b"PROXY\tTCP4",
    b"proxy TCP4 10.0.0.5 10.0.0.100 1 2\r\n",
    b"PROXY  TCP4 10.0.0.5 10.0.0.100 1 2\r\n",
    b"PROXY \r\n",
    b"PROXY TCP4\r\n",
    b"PROXY TCP4 10.0.0.5 10.0.0.100 1\r\n",
    b"PROXY TCP4 10.0.0.5 10.0.0.100 1 2 \r\n",
    b"PROXY TCP4 fd00::5 fd00::1 1 2\r\n",
    b"PROXY TCP6 10.0.0.5 10.0.0.100 1 2\r\n",
    b"PROXY TCP4 10.0.0.05 10.0.0.100 1 2\r\n",
    b"PROXY TCP4 10.0.0.5 10.0.0 1 2\r\n",
    b"PROXY TCP6 fe80::1%eth0 fe80::2 1 2\r\n",
    b"PROXY TCP4 10.0.0.5 10.0.0.100 01 2\r\n",
    b"PROXY TCP4 10.0.0.5 10.0.0.100 +1 2\r\n",
    b"PROXY TCP4 10.0.0.5 10.0.0.100 65536 2\r\n",
    b"PROXY TCP4 \xff 10.0.0.100 1 2\r\n",
    b"PROXY UDP4 10.0.0.5 10.0.0.100 1 2\r\n",
    b"PROXY UNKNOWN".ljust(MAX_V1_BYTES, b"x"),
    b"PROXY UNKNOWN".ljust(MAX_V1_BYTES - 1, b"x") + b"\r\n",
    binary(0x11, 0x11, TCP4),
    binary(0x22, 0x11, TCP4),
    binary(0x21, 0x12, TCP4),
    binary(0x21, 0x11, TCP4[:-1]),
    binary(0x21, 0x21, TCP4),
    binary(0x21, 0x11, b"", MAX_V2_BYTES + 1),
)


class TestRead(unittest.TestCase):
    def test_header_is_parsed_when_complete_without_overreading(self) -> None:
        for header, source, target in VALID:
            with self.subTest(header=header):
                for size in range(len(header)):
                    self.assertIsNone(read_header(header[:size]), size)
                for after in (b"", b"\xe3", b"\r\n" * 99):
                    self.assertEqual(read_header(header + after), ProxyHeader(len(header), source, target))

    def test_invalid_header_is_rejected(self) -> None:
        for data in INVALID:
            with self.subTest(data=data), self.assertRaisesRegex(WireError, "PROXY header"):
                read_header(data)

    @given(
        st.binary(max_size=300), st.sampled_from((b"", b"PROXY ", b"PROXY TCP4 ", SIGNATURE, SIGNATURE + b"\x21\x11"))
    )
    def test_arbitrary_bytes_raise_only_wire_error(self, data: bytes, start: bytes) -> None:
        try:
            found = read_header(start + data)
        except WireError:
            return
        if found is not None:
            self.assertLessEqual(found.size, len(start + data))
            self.assertEqual(read_header((start + data)[: found.size]), found)


class TestWrite(unittest.TestCase):
    @given(V4 | V6, V4 | V6, PORTS, PORTS)
    def test_header_round_trips(
        self,
        source: ipaddress.IPv4Address | ipaddress.IPv6Address,
        target: ipaddress.IPv4Address | ipaddress.IPv6Address,
        target_port: int,
        source_port: int,
    ) -> None:
        header = write_header((str(source), source_port), (str(target), target_port))
        self.assertLessEqual(len(header), MAX_V1_BYTES)
        found = read_header(header)
        assert found is not None
        if (str(source), source_port) == UNKNOWN:
            return
        assert found.source is not None
        assert found.target is not None
        for written_host, port, (host, read_port) in (
            (source, source_port, found.source),
            (target, target_port, found.target),
        ):
            address = ipaddress.ip_address(host)
            mapped = address.ipv4_mapped if isinstance(address, ipaddress.IPv6Address) else None
            self.assertIn(written_host, (address, mapped))
            self.assertEqual(read_port, port)

    def test_missing_source_is_written_as_unknown(self) -> None:
        for source in (None, UNKNOWN):
            self.assertEqual(write_header(source, TO), b"PROXY UNKNOWN\r\n")

    def test_ipv6_zone_is_stripped(self) -> None:
        self.assertEqual(write_header(("fe80::1%eth0", 1), ("fe80::2%eth0", 2)), b"PROXY TCP6 fe80::1 fe80::2 1 2\r\n")


class TestNetworks(unittest.TestCase):
    def test_membership_handles_mapped_and_scoped_addresses(self) -> None:
        for text, host, within in (
            ("10.0.0.0/24", "10.0.0.7", True),
            ("10.0.0.0/24", "::ffff:10.0.0.7", True),
            ("::ffff:10.0.0.0/120", "10.0.0.7", True),
            ("::ffff:10.0.0.0/120", "10.0.1.7", False),
            ("10.0.0.7", "10.0.0.8", False),
            ("::1, 10.0.0.7", "10.0.0.7", True),
            ("fe80::/10", "fe80::1%eth0", True),
            ("::/0", "10.0.0.7", False),
            ("0.0.0.0/0", "::1", False),
        ):
            with self.subTest(text=text, host=host):
                self.assertIs(is_in_networks(host, parse_networks(text)), within)

    def test_invalid_network_is_rejected(self) -> None:
        for text in ("", "proxy", "10.0.0.7/24", "10.0.0.0/24,", "10.0.0.0/33"):
            with self.subTest(text), self.assertRaises(ValueError):
                parse_networks(text)
