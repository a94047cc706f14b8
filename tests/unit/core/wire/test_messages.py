"""Encoding and decoding of join and rendezvous messages."""

from __future__ import annotations

import unittest
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.framing import FrameKind, FrameReader
from flodl_tw.core.wire.messages import (
    Abort,
    Accept,
    Hello,
    JoinMessage,
    RankExited,
    Reject,
    RendezvousHello,
    RendezvousMessage,
    Role,
    RoleGiven,
    Uid,
    WorldFormed,
    decode_join,
    decode_rendezvous,
    encode_join,
    encode_rendezvous,
    join_payload,
    rendezvous_payload,
)
from tests.support.wire_vectors import KEY, VECTORS, described_join

Message = JoinMessage | RendezvousMessage
SIG = bytes(range(32))


def described_rendezvous(fields: dict[str, Any]) -> RendezvousMessage:
    match fields["type"]:
        case "Hello":
            return RendezvousHello(bytes.fromhex(fields["dataset_sig"]), fields["global_rank"], fields["host_name"])
        case "Role":
            return RoleGiven({"Generate": Role.GENERATE, "Wait": Role.WAIT}[fields["role"]])
        case "Uid":
            return Uid(bytes.fromhex(fields["uid_bytes"]))
    raise AssertionError(fields["type"])


def described(vector: dict[str, Any]) -> Message:
    describe = described_join if vector["kind"] == FrameKind.JOIN else described_rendezvous
    return describe(vector["message"])


def decode(kind: int, payload: bytes, version: int) -> Message:
    return decode_join(payload, version) if kind == FrameKind.JOIN else decode_rendezvous(payload)


def payload_of(vector: dict[str, Any]) -> bytes:
    reader = FrameReader()
    reader.feed(bytes.fromhex(vector["frame_hex"]))
    frame = reader.next_frame()
    assert frame is not None
    return frame.payload


class TestVectors(unittest.TestCase):
    def test_every_frame_decodes_to_the_message_that_it_holds(self) -> None:
        for version, vector in VECTORS:
            with self.subTest(vector["name"]):
                self.assertEqual(decode(vector["kind"], payload_of(vector), version), described(vector))

    def test_every_message_encodes_to_the_identical_frame(self) -> None:
        for version, vector in VECTORS:
            with self.subTest(vector["name"]):
                key = bytes.fromhex(vector["key_hex"])
                if vector["kind"] == FrameKind.JOIN:
                    frame = encode_join(key, version, described_join(vector["message"]))
                else:
                    frame = encode_rendezvous(key, version, described_rendezvous(vector["message"]))
                self.assertEqual(frame.hex(), vector["frame_hex"])

    def test_vectors_cover_every_message_type(self) -> None:
        kinds = {type(described(vector)) for _, vector in VECTORS}
        self.assertEqual(
            kinds, {Hello, Accept, Reject, WorldFormed, RankExited, Abort, RendezvousHello, RoleGiven, Uid}
        )

    def test_truncated_payload_is_rejected(self) -> None:
        for version, vector in VECTORS:
            payload = payload_of(vector)
            for size in range(len(payload)):
                try:
                    decode(vector["kind"], payload[:size], version)
                except WireError:
                    continue
                self.fail(f"{vector['name']} was decoded from {size} bytes")

    def test_bytes_after_the_last_field_are_ignored(self) -> None:
        for version, vector in VECTORS:
            for rest in (b"\0", b"\xff" * 9, payload_of(vector)):
                with self.subTest(vector["name"], rest=rest[:9]):
                    self.assertEqual(decode(vector["kind"], payload_of(vector) + rest, version), described(vector))


U32 = st.integers(0, 2**32 - 1)
TEXT = st.text(max_size=12)
SIGNATURE = st.binary(min_size=32, max_size=32)
OLD_HELLO = st.builds(Hello, TEXT, st.binary(max_size=9), st.lists(TEXT, max_size=4).map(tuple), TEXT, SIGNATURE)
HELLO = st.builds(
    Hello,
    TEXT,
    st.binary(max_size=9),
    st.lists(TEXT, max_size=4).map(tuple),
    TEXT,
    SIGNATURE,
    st.none() | TEXT,
    st.none() | st.tuples(U32, U32, U32),
    st.none() | SIGNATURE,
)
AFTER_HELLO = st.one_of(
    st.builds(Accept, st.lists(U32, max_size=5).map(tuple), st.none() | TEXT, st.integers(0, 2**64 - 1)),
    st.builds(Reject, TEXT),
    st.builds(WorldFormed, TEXT, st.none() | TEXT),
    st.builds(RankExited, U32, st.integers(-(2**31), 2**31 - 1)),
    st.builds(Abort, TEXT),
)
VERSIONED = st.one_of(
    st.tuples(st.just(2), OLD_HELLO | AFTER_HELLO),
    st.tuples(st.just(4), HELLO | AFTER_HELLO),
)
RENDEZVOUS = st.one_of(
    st.builds(RendezvousHello, SIGNATURE, U32, TEXT),
    st.builds(RoleGiven, st.sampled_from(Role)),
    st.builds(Uid, st.binary(min_size=128, max_size=128)),
)


@st.composite
def damaged(draw: st.DrawFn) -> bytes:
    """Draw random bytes, or a valid payload with a few bytes changed."""
    if draw(st.booleans()):
        return draw(st.binary(max_size=64))
    version, message = draw(VERSIONED)
    payload = draw(st.just(join_payload(message, version)) | RENDEZVOUS.map(rendezvous_payload))
    start = draw(st.integers(0, len(payload)))
    end = draw(st.integers(start, min(len(payload), start + 4)))
    return payload[:start] + draw(st.binary(max_size=9)) + payload[end:]


class TestAnyMessage(unittest.TestCase):
    @given(VERSIONED)
    def test_join_messages_round_trip_in_both_versions(self, versioned: tuple[int, JoinMessage]) -> None:
        version, message = versioned
        reader = FrameReader()
        reader.feed(encode_join(KEY, version, message))
        frame = reader.next_frame()
        assert frame is not None
        self.assertEqual((frame.version, frame.kind, frame.verifies(KEY)), (version, FrameKind.JOIN, True))
        self.assertEqual(decode_join(frame.payload, version), message)

    @given(st.sampled_from((2, 4)), RENDEZVOUS)
    def test_rendezvous_messages_round_trip(self, version: int, message: RendezvousMessage) -> None:
        reader = FrameReader()
        reader.feed(encode_rendezvous(KEY, version, message))
        frame = reader.next_frame()
        assert frame is not None
        self.assertEqual((frame.version, frame.kind, frame.verifies(KEY)), (version, FrameKind.RENDEZVOUS, True))
        self.assertEqual(decode_rendezvous(frame.payload), message)

    @given(VERSIONED, st.data())
    def test_truncated_join_message_is_rejected(self, versioned: tuple[int, JoinMessage], data: st.DataObject) -> None:
        version, message = versioned
        payload = join_payload(message, version)
        size = data.draw(st.integers(0, len(payload) - 1))
        with self.assertRaises(WireError):
            decode_join(payload[:size], version)

    @given(damaged(), st.sampled_from((2, 4)))
    def test_arbitrary_bytes_as_a_join_message_raise_nothing_but_wire_error(self, payload: bytes, version: int) -> None:
        try:
            message = decode_join(payload, version)
        except WireError:
            return
        self.assertEqual(decode_join(join_payload(message, version), version), message)

    @given(damaged())
    def test_arbitrary_bytes_as_a_rendezvous_message_raise_nothing_but_wire_error(self, payload: bytes) -> None:
        try:
            message = decode_rendezvous(payload)
        except WireError:
            return
        self.assertEqual(decode_rendezvous(rendezvous_payload(message)), message)


class TestVersions(unittest.TestCase):
    def test_hello_of_version_2_lacks_fields_of_version_4(self) -> None:
        payload = join_payload(Hello("a", b"\0", (), "", SIG), 2)
        with self.assertRaisesRegex(WireError, "^1 bytes announced, 0 left"):
            decode_join(payload, 4)

    def test_version_2_decoder_ignores_newer_fields(self) -> None:
        payload = join_payload(Hello("a", b"\0", (), "", SIG, "run", (2, 23, 4), SIG), 4)
        self.assertEqual(decode_join(payload, 2), Hello("a", b"\0", (), "", SIG))

    def test_version_2_encoder_rejects_newer_fields(self) -> None:
        for field in ({"run_id": ""}, {"nccl_version": (0, 0, 0)}, {"model_sig": SIG}):
            with (
                self.subTest(field=field),
                self.assertRaisesRegex(WireError, "run_id.*nccl_version.*model_sig.*version 2"),
            ):
                join_payload(Hello("a", b"\0", (), "", SIG, **field), 2)

    def test_other_messages_are_identical_in_both_versions(self) -> None:
        for message in (
            Accept((0, 251), "ab", 599),
            Reject("no"),
            WorldFormed("7b7d", "7b7d"),
            RankExited(3, -9),
            Abort("over"),
        ):
            with self.subTest(message=message):
                self.assertEqual(join_payload(message, 2), join_payload(message, 4))


HUGE = "fd" + "ff" * 8
ANNOUNCED = (
    ("the length of the host", 7, "00", "61"),
    ("the number of devices", 7, "000161", "00"),
    ("the number of labels", 7, "0001610100", "0178"),
    ("the length of a label", 7, "000161010001", "78"),
    ("the length of libtorch", 7, "000161010000", "63"),
    ("the length of the run id", 7, "000161010000" + "00" + "00" * 32 + "01", "72"),
    ("the number of ranks", 7, "01", "000102"),
    ("the length of the salt", 7, "01010001", "30"),
    ("the length of a Reject's reason", 7, "02", "6e6f"),
    ("the length of the envelope", 7, "03", "3762"),
    ("the length of the relay's spec", 7, "0302376201", "3762"),
    ("the length of an Abort's reason", 7, "05", "6e6f"),
    ("the length of a rank's host", 6, "00" + "00" * 32 + "07", "61"),
    ("the length of a uid", 6, "02", "00" * 128),
)
NO_MESSAGE = (
    ("an empty payload", 7, "", "truncated"),
    ("an empty rendezvous payload", 6, "", "truncated"),
    ("variant 6", 7, "06", "join message type 6 "),
    ("variant 250", 7, "fa", "join message type 250 "),
    ("variant 2**32-1", 7, "fcffffffff", "join message type 4294967295 "),
    ("variant 0 in 64 bits", 7, "fd" + "00" * 8, "^marker 0xfd .*32-bit number$"),
    ("rendezvous variant 3", 6, "03", "rendezvous message type 3 "),
    ("role 2", 6, "0102", "role 2 "),
    ("a uid of 127 bytes", 6, "027f" + "00" * 127, "^uid_bytes has 127 bytes, not 128$"),
    ("a uid of 129 bytes", 6, "0281" + "00" * 129, "^uid_bytes has 129 bytes, not 128$"),
    ("an option flag of 2 for the salt", 7, "010002", "^option flag is 2,"),
    ("an option flag of 2 for the relay's spec", 7, "030002", "^option flag is 2,"),
    ("an option flag of 2 for the run id", 7, "0001610000" + "00" + "00" * 32 + "02", "^option flag is 2"),
    ("an option flag of 2 for NCCL", 7, "0001610000" + "00" + "00" * 32 + "0002", "^option flag is 2"),
    ("an option flag of 2 for the model", 7, "0001610000" + "00" + "00" * 32 + "000002", "^option flag is 2"),
    ("a host that is not UTF-8", 7, "0002c328", "UTF-8 at byte 0$"),
    ("a label that is not UTF-8", 7, "0001610001" + "01ff", "UTF-8 at byte 0$"),
    ("a rank of 64 bits", 7, "04" + "fd0000000001000000" + "00", "^marker 0xfd .*32-bit number$"),
)
DOES_NOT_FIT = (
    ("a signature of 31 bytes", Hello("a", b"\0", (), "", bytes(31)), "dataset_sig has 31 bytes, not 32"),
    ("a signature of 33 bytes", Hello("a", b"\0", (), "", bytes(33)), "dataset_sig has 33 bytes, not 32"),
    ("a model of no bytes", Hello("a", b"\0", (), "", SIG, model_sig=b""), "model_sig has 0 bytes, not 32"),
    ("NCCL over 32 bits", Hello("a", b"\0", (), "", SIG, nccl_version=(2, 2**32, 0)), "4294967296 does not fit"),
    ("a host without UTF-8", Hello("\udc80", b"\0", (), "", SIG), "character 0 .* UTF-8"),
    ("a rank over 32 bits", Accept((0, 2**32), None, 0), "4294967296 does not fit an unsigned 32-bit number"),
    ("a wait below 0", Accept((), None, -1), "-1 does not fit an unsigned 64-bit number"),
    ("a wait over 64 bits", Accept((), None, 2**64), "18446744073709551616 does not fit an unsigned 64-bit number"),
    ("a rank below 0", RankExited(-1, 0), "-1 does not fit an unsigned 32-bit number"),
    ("a code over 31 bits", RankExited(0, 2**31), "2147483648 does not fit a signed 32-bit number"),
    ("a code under 31 bits", RankExited(0, -(2**31) - 1), "-2147483649 does not fit a signed 32-bit number"),
)
RENDEZVOUS_DOES_NOT_FIT = (
    ("a signature of 31 bytes", RendezvousHello(bytes(31), 0, "a"), "dataset_sig has 31 bytes, not 32"),
    ("a rank over 32 bits", RendezvousHello(SIG, 2**32, "a"), "4294967296 does not fit an unsigned 32-bit number"),
    ("a uid of 127 bytes", Uid(bytes(127)), "uid_bytes has 127 bytes, not 128"),
)


class TestRefusals(unittest.TestCase):
    def test_excessive_length_is_rejected_in_every_field(self) -> None:
        for name, kind, before, after in ANNOUNCED:
            for announced in (HUGE, "fcffffffff", "fb9001"):
                with (
                    self.subTest(name, announced=announced),
                    self.assertRaisesRegex(WireError, f"items announced, {len(after) // 2} bytes left"),
                ):
                    decode(kind, bytes.fromhex(before + announced + after), 4)

    def test_hundred_thousand_labels_are_refused_by_their_count(self) -> None:
        payload = bytes.fromhex("0001610100" + "fca0860100") + b"\1x" * 30_000
        with self.assertRaisesRegex(WireError, "^100000 items announced, 60000 bytes left"):
            decode_join(payload, 4)

    def test_invalid_payload_is_rejected(self) -> None:
        for name, kind, payload, message in NO_MESSAGE:
            with self.subTest(name), self.assertRaisesRegex(WireError, message):
                decode(kind, bytes.fromhex(payload), 4)

    def test_out_of_range_value_is_not_encoded(self) -> None:
        for name, message, pattern in DOES_NOT_FIT:
            with self.subTest(name), self.assertRaisesRegex(WireError, f"^{pattern}"):
                join_payload(message, 4)
        for name, invalid, pattern in RENDEZVOUS_DOES_NOT_FIT:
            with self.subTest(name), self.assertRaisesRegex(WireError, f"^{pattern}"):
                rendezvous_payload(invalid)

    def test_message_of_another_channel_is_not_encoded(self) -> None:
        for encode, foreign in ((encode_join, Uid(bytes(128))), (encode_rendezvous, Abort("over"))):
            with self.subTest(encode.__name__), self.assertRaises((TypeError, AssertionError)):
                encode(KEY, 4, foreign)
