"""Preambles of tunnelled connections."""

from __future__ import annotations

import unittest

from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.framing import MAGIC_BYTES, PREAMBLE_MAGIC, ZERO_KEY, Frame, FrameReader
from flodl_tw.core.wire.join_client import JoinClient
from flodl_tw.core.wire.preamble import (
    RankPreamble,
    TunnelPreamble,
    decode_preamble,
    encode_rank_preamble,
    encode_tunnel_preamble,
)

KEY = bytes(range(16))


def frame_of(data: bytes) -> Frame:
    reader = FrameReader()
    reader.feed(data[MAGIC_BYTES:])
    frame = reader.next_frame()
    assert frame is not None
    return frame


class TestPreamble(unittest.TestCase):
    def test_rank_preamble_is_signed_and_unique(self) -> None:
        first, second = (encode_rank_preamble(KEY, 4, "gpu-a", 3) for _ in range(2))
        self.assertNotEqual(first, second)
        self.assertTrue(first.startswith(PREAMBLE_MAGIC))
        frame = frame_of(first)
        self.assertTrue(frame.verifies(KEY))
        preamble = decode_preamble(frame.payload)
        assert isinstance(preamble, RankPreamble)
        self.assertEqual((preamble.host, preamble.round, len(preamble.nonce)), ("gpu-a", 3, 16))

    def test_tunnel_preamble_has_the_listening_address(self) -> None:
        frame = frame_of(encode_tunnel_preamble(4, "127.0.0.1", 29500))
        self.assertTrue(frame.verifies(ZERO_KEY))
        self.assertEqual(decode_preamble(frame.payload), TunnelPreamble("127.0.0.1", 29500))

    def test_invalid_preamble_is_rejected(self) -> None:
        for payload in (b"", b"{}", b'{"dialed":"gpu","port":1}', b'{"dialed":"::1","port":0}', b'{"host":1}'):
            with self.assertRaises(WireError):
                decode_preamble(payload)

    def test_preamble_requires_an_accept(self) -> None:
        with self.assertRaises(ValueError):
            JoinClient().encode_preamble("gpu-a", 0)
