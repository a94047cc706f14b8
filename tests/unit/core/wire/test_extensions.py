"""Encoding and validation of extension frames."""

from __future__ import annotations

import json
import unittest

from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.extensions import (
    MAX_REASON,
    Advertised,
    CanRestart,
    ExtensionFrame,
    NewRound,
    Ready,
    RoundEnded,
    Torchrun,
    decode_extension,
    encode_extension,
)
from flodl_tw.core.wire.framing import HEADER_BYTES, MAX_LATER_BYTES, FrameKind, FrameReader
from flodl_tw.core.wire.join_client import JoinClient
from flodl_tw.core.wire.messages import Accept, encode_join

KEY = bytes(range(16))
FRAMES: tuple[tuple[ExtensionFrame, int, str], ...] = (
    (CanRestart(), 0x41, "{}"),
    (CanRestart(600.0), 0x41, '{"ready_secs":600.0}'),
    (RoundEnded(3, "rank 1 died", 2), 0x42, '{"round":3,"reason":"rank 1 died","restarts_left":2}'),
    (RoundEnded(3, "rank 1 died", None), 0x42, '{"round":3,"reason":"rank 1 died","restarts_left":null}'),
    (Ready(3), 0x43, '{"round":3}'),
    (NewRound(0, "a worker failed"), 0x44, '{"round":0,"reason":"a worker failed"}'),
    (
        Torchrun(1, 3, 8, "job-7"),
        0x45,
        '{"min_nodes":1,"max_nodes":3,"local_world_size":8,"rdzv_id":"job-7"}',
    ),
    (Advertised(("10.0.1.7", "fd00::7")), 0x49, '{"addresses":["10.0.1.7","fd00::7"]}'),
)


LOCATION = b'{"round":0,"rank":0,"function":"f","file":"a.py","line":1,"is_waiting":true,'


class RoundFrameTests(unittest.TestCase):
    def test_each_frame_has_its_kind_and_exactly_its_keys(self) -> None:
        for message, kind, payload in FRAMES:
            data = encode_extension(KEY, 4, message)
            self.assertEqual(data[HEADER_BYTES:].decode(), payload)
            reader = FrameReader()
            reader.feed(data)
            frame = reader.next_frame()
            self.assertEqual(frame.kind, kind)
            self.assertTrue(frame.verifies(KEY))
            self.assertEqual(decode_extension(frame.kind, frame.payload), message)

    def test_reason_always_fits_its_frame_and_a_log_line(self) -> None:
        for reason in ("\U0001f4a5" * 5000, "\x01" * 5000):
            data = encode_extension(KEY, 4, RoundEnded(0, reason, 1))
            self.assertLessEqual(len(data) - HEADER_BYTES, MAX_LATER_BYTES)
            actual = decode_extension(FrameKind.ROUND_ENDED, data[HEADER_BYTES:])
            self.assertLessEqual(len(actual.reason), MAX_REASON)
            self.assertTrue(actual.reason.isprintable())

    def test_invalid_payload_is_rejected(self) -> None:
        table = (
            (FrameKind.READY, b"", "not JSON"),
            (FrameKind.READY, b"[]", "JSON object"),
            (FrameKind.READY, b"{}", "missing key 'round'"),
            (FrameKind.READY, b'{"round":-1}', "from 0"),
            (FrameKind.READY, b'{"round":1,"more":2}', "unknown key 'more'"),
            (FrameKind.CAN_RESTART, b'{"ready_secs":1e9}', "seconds from 0"),
            (FrameKind.DEPARTING, b'{"signal":"a signal"}', "such as SIGTERM"),
            (FrameKind.RANK_LOCATION, LOCATION + b'"awaited":"a thread"}', "one of thread"),
            (FrameKind.RANK_LOCATION, LOCATION + b'"handled":["OSError"]}', "handled"),
            (FrameKind.TORCHRUN, b'{"min_nodes":3,"max_nodes":2,"local_world_size":1,"rdzv_id":"x"}', "from 3"),
        )
        addresses = b'{"addresses":["gpu-a"]}'
        for kind, payload, fragment in (*table, (FrameKind.ADVERTISED, addresses, "IP addresses")):
            with self.assertRaises(WireError) as caught:
                decode_extension(kind, payload)
            self.assertIn(fragment, str(caught.exception))

    def test_client_accepts_round_ended_but_not_ready(self) -> None:
        client = JoinClient(token=KEY)
        client.feed(encode_join(KEY, 4, Accept((0,), None, 5)))
        ended = RoundEnded(0, "why", 1)
        self.assertEqual(client.feed(encode_extension(KEY, 4, ended)), [ended])
        with self.assertRaises(WireError):
            client.feed(encode_extension(KEY, 4, Ready(0)))
        self.assertEqual(json.loads(client.encode_extension(Ready(7))[HEADER_BYTES:]), {"round": 7})

    def test_extension_cannot_be_sent_before_accept(self) -> None:
        with self.assertRaises(ValueError):
            JoinClient().encode_extension(Ready(0))
