"""The client side of the join protocol."""

from __future__ import annotations

import unittest
from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.framing import FRAME_MAGIC, JOIN_MAGIC, ZERO_KEY, FrameKind, encode_frame
from flodl_tw.core.wire.join_client import MAX_REPLY_BYTES, JoinClient, describe_foreign_server
from flodl_tw.core.wire.messages import Abort, Accept, Hello, JoinMessage, RankExited, Reject, WorldFormed, encode_join
from flodl_tw.core.wire.rank_errors import RankError, encode_report
from flodl_tw.testing import make_hello
from tests.support.wire_vectors import KEY, OTHER_KEY, VECTORS, described_join, header

JOIN_VECTORS = [(version, vector) for version, vector in VECTORS if vector["kind"] == FrameKind.JOIN]
SALT = KEY.hex()
ACCEPT = Accept((3, 4), None, 600)
OPEN_ACCEPT = Accept((3, 4), SALT, 600)
WORLD = WorldFormed("7b7d", None)
ABORT = Abort("quorum not met")
BY_HOST = ("Hello", "RankExited")
BAD_SALTS = ("", "0", SALT[:30], SALT + "00", "zz" + SALT[2:], "00 " * 15 + "0000", "ü" * 32)


def joined(version: int = 4) -> JoinClient:
    client = JoinClient(version, KEY)
    client.feed(encode_join(KEY, version, ACCEPT))
    return client


def session(token: bytes | None) -> bytes:
    """Return the controller's bytes from Accept to Abort."""
    first = encode_join(ZERO_KEY, 4, OPEN_ACCEPT) if token is None else encode_join(token, 4, ACCEPT)
    return first + encode_join(KEY, 4, WORLD) + encode_join(KEY, 4, ABORT)


class TestForeignServer(unittest.TestCase):
    def test_common_protocols_are_identified(self) -> None:
        for first, expected in (
            (b"HTTP/1.1 400 Bad Request\r\n", "it uses HTTP:"),
            (b"\x15\x03\x01\0\2\2\x46", "it uses TLS"),
            (b"\x16\x03\x03\0\x7a", "it uses TLS"),
            (b"\0\0\x12\4\0\0\0\0\0\0\3", "it uses HTTP/2:"),
            (b"PROXY TCP4 10.0.0.1 10", "it sends a PROXY protocol header:"),
            (b"\r\n\r\n\0\r\nQUIT\n\x21", "it sends a PROXY protocol header:"),
            (b"SSH-2.0-OpenSSH_9.6\r\n", "it uses SSH:"),
        ):
            with self.subTest(first=first):
                description = describe_foreign_server(first)
                self.assertIsNotNone(description)
                self.assertTrue(str(description).startswith(expected), description)

    def test_unknown_protocol_returns_none(self) -> None:
        for first in (b"", b"\0", b"hello", FRAME_MAGIC, JOIN_MAGIC):
            self.assertIsNone(describe_foreign_server(first))


class TestVectors(unittest.TestCase):
    def test_sent_frames_match_flodl_vectors(self) -> None:
        for version, vector in JOIN_VECTORS:
            kind = vector["message"]["type"]
            if kind not in BY_HOST:
                continue
            with self.subTest(vector["name"], version=version):
                key = bytes.fromhex(vector["key_hex"])
                client = JoinClient(version, None if key == ZERO_KEY else key)
                message = described_join(vector["message"])
                if isinstance(message, Hello):
                    written = client.hello(message)
                    self.assertEqual(written[:4], JOIN_MAGIC)
                    self.assertEqual(written[4:].hex(), vector["frame_hex"])
                else:
                    assert isinstance(message, RankExited)
                    self.assertEqual(client.encode_exit(message.rank, message.code).hex(), vector["frame_hex"])

    def test_flodl_controller_frames_are_decoded(self) -> None:
        for version, vector in JOIN_VECTORS:
            if vector["message"]["type"] in BY_HOST:
                continue
            with self.subTest(vector["name"], version=version):
                key = bytes.fromhex(vector["key_hex"])
                client = JoinClient(version, None if key == ZERO_KEY else key)
                message = described_join(vector["message"])
                self.assertEqual(client.feed(bytes.fromhex(vector["frame_hex"])), [message])


class TestKeys(unittest.TestCase):
    def test_token_signs_every_frame(self) -> None:
        client = JoinClient(token=KEY)
        self.assertEqual(client.feed(session(KEY)), [ACCEPT, WORLD, ABORT])
        self.assertEqual((client.ranks, client.salt), ((3, 4), KEY))

    def test_accept_supplies_the_key_under_open_admission(self) -> None:
        client = JoinClient()
        self.assertIsNone(client.salt)
        self.assertEqual(client.feed(session(None)), [OPEN_ACCEPT, WORLD, ABORT])
        self.assertEqual(client.salt, KEY)
        self.assertEqual(client.encode_exit(3, -9), encode_join(KEY, 4, RankExited(3, -9)))

    def test_reject_has_the_key_of_the_hello(self) -> None:
        reject = Reject("no-devices: bring one")
        for token in (None, KEY):
            with self.subTest(token=token):
                self.assertEqual(JoinClient(token=token).feed(encode_join(token or ZERO_KEY, 4, reject)), [reject])

    def test_wrong_key_is_rejected(self) -> None:
        invalid: tuple[tuple[bytes | None, bytes, JoinMessage], ...] = (
            (KEY, OTHER_KEY, ACCEPT),
            (KEY, ZERO_KEY, ACCEPT),
            (None, KEY, OPEN_ACCEPT),
            (KEY, ZERO_KEY, Reject("x")),
            (None, KEY, Reject("x")),
            (KEY, ZERO_KEY, WORLD),
            (None, ZERO_KEY, WORLD),
            (None, ZERO_KEY, ABORT),
        )
        for token, key, message in invalid:
            with self.subTest(token=token, key=key, message=message):
                client = JoinClient(token=token)
                with self.assertRaisesRegex(WireError, "failed authentication"):
                    client.feed(encode_join(key, 4, message))
                self.assertEqual((client.ranks, client.salt), ((), token))

    def test_exit_and_heartbeat_require_an_accept(self) -> None:
        with self.assertRaisesRegex(ValueError, "before an Accept"):
            JoinClient().encode_exit(0)
        with self.assertRaisesRegex(ValueError, "before an Accept"):
            JoinClient().heartbeat()

    def test_error_report_is_signed_with_the_run_key(self) -> None:
        error = RankError("ValueError", "boom")
        expected = encode_frame(KEY, 4, FrameKind.REPORT, encode_report(3, error))
        plain = joined()
        plain.hello(make_hello("a"))
        self.assertTrue(plain.encode_error_report(3, error).endswith(b'"message":"boom","line":""}'))
        self.assertEqual(joined().encode_error_report(3, error), expected)
        client = JoinClient()
        with self.assertRaisesRegex(ValueError, "before an Accept"):
            client.encode_error_report(3, error)
        client.feed(session(None))
        self.assertEqual(client.encode_error_report(3, error), expected)


class TestProtocolErrors(unittest.TestCase):
    def refused(self, client: JoinClient, data: bytes, text: str) -> None:
        with self.assertRaises(WireError) as caught:
            client.feed(data)
        self.assertIn(text, str(caught.exception))

    def test_frame_of_another_kind_is_refused(self) -> None:
        frame = encode_frame(KEY, 4, FrameKind.RENDEZVOUS, b"\0")
        self.refused(JoinClient(token=KEY), frame, "unexpected rendezvous frame")

    def test_message_in_another_version_is_refused(self) -> None:
        for local, remote in ((4, 2), (2, 4), (4, 6)):
            with self.subTest(local=local, remote=remote):
                frame = encode_join(KEY, remote, ACCEPT)
                self.refused(JoinClient(local, KEY), frame, f"version {remote}, expected {local}")

    def test_accept_needs_a_salt_under_open_admission(self) -> None:
        self.refused(JoinClient(), encode_join(ZERO_KEY, 4, ACCEPT), "no salt")

    def test_salt_is_32_hex_digits(self) -> None:
        for salt in BAD_SALTS:
            with self.subTest(salt):
                client = JoinClient()
                self.refused(
                    client, encode_join(ZERO_KEY, 4, Accept((0,), salt, 1)), f"salt has {len(salt)} characters"
                )
                self.assertIsNone(client.salt)

    def test_salt_is_omitted_from_errors(self) -> None:
        with self.assertRaises(WireError) as caught:
            JoinClient().feed(encode_join(ZERO_KEY, 4, Accept((0,), SALT + "0", 1)))
        self.assertNotIn(SALT[:8], str(caught.exception))

    def test_second_reply_to_a_hello_is_rejected(self) -> None:
        for response in (Accept((7,), None, 1), Reject("window-closed: late")):
            with self.subTest(response):
                client = joined()
                self.refused(client, encode_join(KEY, 4, response), f"unexpected {type(response).__name__}")
                self.assertEqual(client.ranks, (3, 4))

    def test_payload_that_does_not_decode_is_refused(self) -> None:
        for payload in (b"", b"\x06", b"\1\5", b"\2\2\xff\xff"):
            with self.subTest(payload):
                frame = encode_frame(KEY, 4, FrameKind.JOIN, payload)
                with self.assertRaises(WireError):
                    JoinClient(token=KEY).feed(frame)

    def test_bad_magic_is_rejected_immediately(self) -> None:
        for data in (b"HTTP/1.1 400 Bad Request\r\n", b"\0", FRAME_MAGIC[:3] + b"\0"):
            with self.subTest(data):
                self.refused(JoinClient(), data, "frame magic is")

    def test_payload_over_the_limit_is_refused_on_its_header(self) -> None:
        self.refused(JoinClient(), header(length=MAX_REPLY_BYTES + 1), f"over the limit of {MAX_REPLY_BYTES}")
        self.assertEqual(JoinClient().feed(header(length=MAX_REPLY_BYTES)), [])

    def test_unencodable_hello_raises_wire_error(self) -> None:
        with self.assertRaises(WireError):
            JoinClient(2).hello(Hello("a", b"\0", (), "cpu", bytes(32), run_id="r"))


class TestSplits(unittest.TestCase):
    @given(st.booleans(), st.lists(st.integers(0, 200), max_size=12))
    def test_any_split_gives_the_same_messages(self, opened: bool, cuts: list[int]) -> None:
        data = session(None if opened else KEY)
        offsets = sorted({min(cut, len(data)) for cut in cuts} | {0, len(data)})
        client = JoinClient(token=None if opened else KEY)
        messages = [message for start, end in pairwise(offsets) for message in client.feed(data[start:end])]
        self.assertEqual(messages, [OPEN_ACCEPT if opened else ACCEPT, WORLD, ABORT])

    def test_byte_by_byte_each_message_comes_with_its_last_byte(self) -> None:
        client = JoinClient(token=KEY)
        data = session(KEY)
        received = [index for index in range(len(data)) if client.feed(data[index : index + 1])]
        ends = [len(encode_join(KEY, 4, ACCEPT)), len(encode_join(KEY, 4, ACCEPT) + encode_join(KEY, 4, WORLD))]
        self.assertEqual(received, [ends[0] - 1, ends[1] - 1, len(data) - 1])

    @given(st.binary(max_size=200), st.booleans())
    def test_arbitrary_bytes_raise_only_wire_error(self, noise: bytes, framed: bool) -> None:
        client = joined()
        data = encode_frame(KEY, 4, FrameKind.JOIN, noise) if framed else noise
        try:
            client.feed(data)
        except WireError:
            return
        self.assertEqual(client.ranks, (3, 4))
