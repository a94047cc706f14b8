"""The challenge that proves an agent holds the token."""

from __future__ import annotations

import unittest

from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.challenge import (
    NONCE_BYTES,
    append_nonce,
    derive_link_key,
    extract_nonce,
    new_nonce,
    read_challenge,
)
from flodl_tw.core.wire.framing import JOIN_MAGIC, Frame, FrameKind, FrameReader, encode_frame
from flodl_tw.core.wire.join_client import JoinClient
from flodl_tw.core.wire.messages import Accept, Hello, RankExited, Reject, decode_join, encode_join
from tests.support.wire_vectors import KEY, OTHER_KEY

HELLO = Hello("gpu-a", b"\0\1", ("GPU",) * 2, "cu128", bytes(32), model_sig=bytes(range(32)))
CHALLENGE = bytes(range(16))
ACCEPT = Accept((0, 1), None, 60)


def only_frame(data: bytes) -> Frame:
    reader = FrameReader()
    reader.feed(data)
    frame = reader.next_frame()
    assert frame is not None
    assert reader.next_frame() is None
    return frame


class TestNonce(unittest.TestCase):
    def test_nonce_is_found_only_at_the_end_of_the_payload(self) -> None:
        nonce = new_nonce()
        payload = only_frame(encode_join(KEY, 4, HELLO)).payload
        self.assertEqual(extract_nonce(append_nonce(payload, nonce)), nonce)
        for other in (
            b"",
            b"flodl-tw",
            payload,
            append_nonce(payload, nonce) + b"\0",
            append_nonce(payload, nonce)[:-1],
        ):
            self.assertIsNone(extract_nonce(other))

    def test_nonce_changes_the_tag_but_not_the_decoded_hello(self) -> None:
        frames = [only_frame(JoinClient(token=KEY, proves=True).hello(HELLO)[len(JOIN_MAGIC) :]) for _ in range(3)]
        self.assertEqual(len({frame.tag for frame in frames}), 3)
        self.assertEqual([decode_join(frame.payload, 4) for frame in frames], [HELLO] * 3)

    def test_hello_without_a_token_has_no_nonce(self) -> None:
        self.assertEqual(JoinClient(proves=True).hello(HELLO), JoinClient().hello(HELLO))

    def test_key_depends_on_the_token_and_on_both_nonces(self) -> None:
        keys = {derive_link_key(*parts) for parts in ((KEY, b"a", b"b"), (OTHER_KEY, b"a", b"b"), (KEY, b"b", b"a"))}
        self.assertEqual({len(key) for key in keys}, {len(KEY)})
        self.assertEqual(len(keys), 3)

    def test_challenge_length_is_checked(self) -> None:
        self.assertEqual(read_challenge(CHALLENGE), CHALLENGE)
        for invalid in (b"", CHALLENGE[1:], CHALLENGE + b"\0"):
            with self.assertRaisesRegex(WireError, f"^a challenge has {len(invalid)} bytes, not {NONCE_BYTES}$"):
                read_challenge(invalid)


class TestChallengeResponse(unittest.TestCase):
    def setUp(self) -> None:
        self.client = JoinClient(token=KEY, proves=True)
        nonce = extract_nonce(only_frame(self.client.hello(HELLO)[len(JOIN_MAGIC) :]).payload)
        assert nonce is not None
        self.key = derive_link_key(KEY, nonce, CHALLENGE)

    def test_client_sends_a_proof_and_switches_to_the_link_key(self) -> None:
        self.assertEqual(self.client.feed(encode_frame(KEY, 4, FrameKind.CHALLENGE, CHALLENGE)), [])
        proof = only_frame(self.client.take_output())
        self.assertEqual(
            (proof.kind, proof.verifies(self.key), self.client.take_output()), (FrameKind.PROOF, True, b"")
        )
        self.assertEqual(self.client.feed(encode_join(self.key, 4, ACCEPT)), [ACCEPT])
        self.assertEqual(self.client.encode_exit(0), encode_join(self.key, 4, RankExited(0, 0)))

    def test_token_signed_frame_is_rejected_after_the_challenge(self) -> None:
        self.client.feed(encode_frame(KEY, 4, FrameKind.CHALLENGE, CHALLENGE))
        with self.assertRaisesRegex(WireError, "failed authentication"):
            self.client.feed(encode_join(KEY, 4, Reject("no")))

    def test_challenge_is_optional(self) -> None:
        self.assertEqual(self.client.feed(encode_join(KEY, 4, ACCEPT)), [ACCEPT])
        self.assertEqual((self.client.take_output(), self.client.salt), (b"", KEY))

    def test_unexpected_or_unauthenticated_challenge_is_rejected(self) -> None:
        expected = encode_frame(KEY, 4, FrameKind.CHALLENGE, CHALLENGE)
        accept = encode_join(KEY, 4, ACCEPT)
        for data in (
            encode_frame(OTHER_KEY, 4, FrameKind.CHALLENGE, CHALLENGE),
            encode_frame(KEY, 2, FrameKind.CHALLENGE, CHALLENGE),
            encode_frame(KEY, 4, FrameKind.CHALLENGE, CHALLENGE[1:]),
            accept + expected,
            expected + expected,
        ):
            with self.subTest(data=data), self.assertRaisesRegex(WireError, "challenge"):
                JoinClient(token=KEY, proves=True).feed(data)
        with self.assertRaisesRegex(WireError, "unexpected challenge frame"):
            JoinClient(token=KEY).feed(expected)
