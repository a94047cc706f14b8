"""The join channel: admission and frames sent by members."""

from __future__ import annotations

import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from unittest import mock

from twisted.internet.address import IPv4Address, UNIXAddress
from twisted.logger import LogLevel

from flodl_tw.core.frames import StackFrame
from flodl_tw.core.run import join_window
from flodl_tw.core.run.settings import RunSettings
from flodl_tw.core.status.run_json import run_summary
from flodl_tw.core.wire.framing import FRAME_MAGIC, JOIN_MAGIC, ZERO_KEY, FrameKind, encode_frame
from flodl_tw.core.wire.messages import Abort, Accept, Hello, RankExited, Reject, WorldFormed, encode_join, join_payload
from flodl_tw.core.wire.rank_errors import RankError, encode_report
from flodl_tw.core.wire.refusals import RefusalCode
from flodl_tw.limits import Limits
from flodl_tw.testing import ClockedController, FakeDial, SimulatedClient, make_hello
from tests.support.in_memory import MANUAL, TOKEN, InMemoryTestCase, join_hosts, window

OTHER_TOKEN = bytes(range(16))
CONTROLLER_ADDRESS = "10.0.0.100"


@dataclass(frozen=True)
class Row:
    """A first frame and its expected outcome.

    ``sent`` takes the valid key and the version. ``code`` is the refusal code or drop reason.
    ``line`` lists fragments of the single log line, and is empty if nothing is logged.
    """

    name: str
    sent: Callable[[bytes, int], bytes]
    response: str
    code: str
    line: tuple[str, ...] = ()
    open_line: tuple[str, ...] | None = None
    end: str = ""


def header(length: int, kind: int = 7, magic: bytes = FRAME_MAGIC, version: int = 4) -> bytes:
    """Return a frame header with an invalid tag."""
    return magic + struct.pack("<I8sII", version, b"unsigned", kind, length)


def hello_frame(key: bytes, version: int) -> bytes:
    return encode_join(key, version, make_hello())


def of_kind(kind: FrameKind) -> Callable[[bytes, int], bytes]:
    return lambda key, version: encode_frame(key, version, kind, join_payload(make_hello(), version))


def payload(data: bytes) -> Callable[[bytes, int], bytes]:
    return lambda key, version: encode_frame(key, version, FrameKind.JOIN, data)


def message(value: Any) -> Callable[[bytes, int], bytes]:
    return lambda key, version: encode_join(key, version, value)


def longest(key: bytes, version: int) -> bytes:
    """Return a hello padded to 64 KiB. The decoder ignores trailing bytes."""
    return encode_frame(key, version, FrameKind.JOIN, join_payload(make_hello(), version).ljust(64 * 1024, b"\0"))


NO_KEY = ("another run",)
NO_ZERO_KEY = ("this controller has none",)

ROWS = (
    Row("cut off in the header, FIN", lambda k, v: hello_frame(k, v)[:10], "", "cut-off-hello", end="hang_up"),
    Row("cut off in the payload, FIN", lambda k, v: hello_frame(k, v)[:-1], "", "cut-off-hello", end="hang_up"),
    Row("cut off in the payload, reset", lambda k, v: hello_frame(k, v)[:-1], "", "cut-off-hello", end="reset"),
    Row("only the magic, reset", lambda k, v: b"", "", "cut-off-hello", end="reset"),
    Row("another frame magic", lambda k, v: b"GET / HTTP/1.1\r\n\r\n", "", "bad-frame", ("frame magic is 47",)),
    Row("the start of another frame magic", lambda k, v: b"\xc4\x16", "", "bad-frame", ("c416",)),
    Row("a retired kind", lambda k, v: header(10, kind=4), "", "bad-frame", ("kind 4",)),
    Row("an unknown kind", lambda k, v: header(10, kind=8), "", "bad-frame", ("kind 8",)),
    Row("over-long by one", lambda k, v: header(64 * 1024 + 1), "", "bad-frame", ("65537", "65536")),
    Row("over-long by far", lambda k, v: header(0xFFFFFFFF), "", "bad-frame", ("4294967295", "65536")),
    Row("another token", lambda k, v: hello_frame(OTHER_TOKEN, v), "", "wrong-token", NO_KEY, NO_ZERO_KEY),
    Row("no valid tag", lambda k, v: header(1) + b"\0", "", "wrong-token", NO_KEY, NO_ZERO_KEY),
    Row("an unsupported version and another token", lambda k, v: hello_frame(OTHER_TOKEN, 3), "", "wrong-token", NO_KEY,
        NO_ZERO_KEY),
    Row("control", of_kind(FrameKind.CONTROL), "reject", "not-a-join", ("control",)),
    Row("timing", of_kind(FrameKind.TIMING), "reject", "not-a-join", ("timing",)),
    Row("metrics", of_kind(FrameKind.METRICS), "reject", "not-a-join", ("metrics",)),
    Row("rendezvous", of_kind(FrameKind.RENDEZVOUS), "reject", "not-a-join", ("rendezvous",)),
    Row("no payload", payload(b""), "reject", "malformed", ("cannot decode",)),
    Row("no such message", payload(b"\6"), "reject", "malformed", ("cannot decode",)),
    Row("half a hello", payload(b"\0\5gpu"), "reject", "malformed", ("cannot decode",)),
    Row("a name that is not UTF-8", payload(b"\0\1\xff" + bytes(80)), "reject", "malformed", ("cannot decode",)),
    Row("a length past the end", payload(b"\0\xfd" + b"\xff" * 8), "reject", "malformed", ("cannot decode",)),
    Row("Accept", message(Accept((0,), None, 1)), "reject", "not-a-hello", ("Accept",)),
    Row("Reject", message(Reject("no")), "reject", "not-a-hello", ("Reject",)),
    Row("WorldFormed", message(WorldFormed("00")), "reject", "not-a-hello", ("WorldFormed",)),
    Row("RankExited", message(RankExited(0, 0)), "reject", "not-a-hello", ("RankExited",)),
    Row("Abort", message(Abort("no")), "reject", "not-a-hello", ("Abort",)),
    Row("a hello that is refused", message(make_hello(host=" ")), "reject", "bad-host", ("blank",)),
    Row("a hello", hello_frame, "accept", "", ("joined", "'gpu-a'", "rank 0")),
    Row("a hello of 64 KiB", longest, "accept", "", ("joined", "'gpu-a'", "rank 0")),
)  # fmt: skip


class FirstFrameTests(InMemoryTestCase):
    def check(self, row: Row, token: bytes | None, version: int, at_once: bool) -> None:
        context = f"{row.name}, {'credentialed' if token else 'open'}, version {version}, at once: {at_once}"
        harness = ClockedController(window(min_rank_start=2), token=token)
        harness.clock.advance(1)
        self.clear_log()
        conn = harness.dial(token=token, version=version)
        sent = JOIN_MAGIC + row.sent(token or ZERO_KEY, version)
        for part in (sent,) if at_once else (sent[index : index + 1] for index in range(len(sent))):
            conn.send(part)
        if row.end:
            getattr(conn, row.end)()
        responses = conn.messages()
        harness.turn()
        accepted = row.response == "accept"
        if row.response == "reject":
            (response,) = responses
            self.assertIsInstance(response, Reject, context)
            self.assertTrue(response.reason.startswith(f"{row.code}: "), f"{context}: {response}")
        elif accepted:
            salt_hex = None if token else harness.controller.run.session_salt.hex()
            self.assertEqual(responses, [Accept((0,), salt_hex, 599)], context)
        else:
            self.assertEqual(responses, [], context)
        self.assertEqual(conn.closed, not accepted, context)
        self.assertEqual(harness.state()["joined_hosts"], int(accepted), context)
        self.assertEqual(len(harness.front.pending), 0, context)
        counted = {row.code: 1} if not row.response else {}
        self.assertEqual(harness.ends(), counted, context)
        expected = row.open_line if row.open_line is not None and token is None else row.line
        self.assertEqual(len(self.lines()), bool(expected), f"{context}: {self.lines()}")
        if expected:
            self.line("10.0.0.1", *expected)
        self.assertEqual(self.flushLoggedErrors(), [], context)

    def test_first_frame_outcomes_by_admission_and_version(self) -> None:
        self.assertEqual(len({row.name for row in ROWS}), len(ROWS))
        for row in ROWS:
            for token in (None, TOKEN):
                for version in (2, 4):
                    self.check(row, token, version, at_once=True)

    def test_first_frame_outcomes_byte_by_byte(self) -> None:
        for row in ROWS:
            if row.sent is not longest:
                self.check(row, TOKEN, 4, at_once=False)

    def test_log_distinguishes_missing_and_wrong_token(self) -> None:
        for key, reason in (
            (ZERO_KEY, "no token"),
            (OTHER_TOKEN, "another run"),
        ):
            harness = ClockedController(token=TOKEN)
            self.clear_log()
            conn = harness.dial(port=4711)
            conn.send(JOIN_MAGIC + hello_frame(key, 4))
            harness.turn()
            self.assertEqual((conn.received(), conn.closed), (b"", True))
            self.line("10.0.0.1:4711", reason)
            self.assertEqual(len(self.lines()), 1)

    def test_open_admission_drops_hello_with_token(self) -> None:
        harness = ClockedController()
        self.clear_log()
        conn = harness.dial(token=TOKEN)
        conn.send(conn.talk.hello(make_hello()))
        harness.turn()
        self.assertEqual((conn.received(), conn.closed), (b"", True))
        self.line("this controller has none")

    def test_unsupported_version_is_rejected_in_client_version(self) -> None:
        for token in (None, TOKEN):
            for version in (0, 1, 3, 5, 6, 0xFFFFFFFF):
                harness = ClockedController(token=token)
                self.clear_log()
                conn = harness.dial(token=token, version=version)
                conn.send(JOIN_MAGIC + hello_frame(token or ZERO_KEY, version))
                (response,) = conn.messages()  # The simulated client verifies the reply's version.
                self.assertTrue(response.reason.startswith("unspoken-version: "), response)
                self.assertIn(f"version {version},", response.reason)
                self.assertIn("2 and 4", response.reason)
                harness.turn()
                self.assertTrue(conn.closed)
                self.line("refused", "10.0.0.1", "unspoken-version")

    def test_version_is_checked_before_payload(self) -> None:
        conn = ClockedController().dial(version=6)
        conn.send(JOIN_MAGIC + encode_frame(ZERO_KEY, 6, FrameKind.JOIN, b"\xff\xff"))
        (response,) = conn.messages()
        self.assertTrue(response.reason.startswith("unspoken-version: "), response)


class ResponseTests(InMemoryTestCase):
    def test_accept_reports_time_until_hard_cap(self) -> None:
        for elapsed, left in ((0, 600), (0.5, 599), (100, 500), (299.9, 300)):
            harness = ClockedController(window(min_rank_start=9))
            harness.clock.advance(elapsed)
            self.assertEqual(harness.dial().join().formation_wait_secs, left, elapsed)

    def test_accept_includes_salt_only_with_open_admission(self) -> None:
        harness = ClockedController()
        salt_hex = harness.dial().join().salt_hex
        self.assertEqual(bytes.fromhex(salt_hex), harness.controller.run.session_salt)
        self.assertEqual(salt_hex, salt_hex.lower())
        self.assertNotEqual(ClockedController().dial().join().salt_hex, salt_hex)
        self.assertIsNone(ClockedController(token=TOKEN).dial(token=TOKEN).join().salt_hex)

    def test_rejection_starts_with_code_and_closes(self) -> None:
        first: dict[str, Any] = {
            "run_id": "run-0001",
            "nccl_version": (2, 23, 4),
            "model_sig": b"m" * 32,
            "dataset_sig": b"d" * 32,
        }
        table: tuple[tuple[str, dict[str, Any]], ...] = (
            ("bad-host", {"host": "  "}),
            ("bad-host", {"host": "x" * 256}),
            ("bad-host", {"host": "a\nb"}),
            ("bad-label", {"libtorch": "x" * 256}),
            ("bad-label", {"gpus": ("x",) * 257}),
            ("no-devices", {"local_devices": b""}),
            ("too-many-devices", {"local_devices": bytes(300)}),
            ("repeated-device", {"local_devices": b"\1\2\1"}),
            ("duplicate-host", {"host": "first"}),
            ("dataset-mismatch", {"dataset_sig": bytes(32)}),
            ("vendor-mismatch", {"libtorch": "precompiled/rocm63"}),
            ("run-mismatch", {"run_id": "run-0002"}),
            ("nccl-mismatch", {"nccl_version": (2, 24, 1)}),
            ("model-mismatch", {"model_sig": b"n" * 32}),
        )
        harness = ClockedController(window(min_rank_start=9))
        harness.dial().join(make_hello("first", **first))
        before = harness.state()
        for number, (code, fields) in enumerate(table):
            self.clear_log()
            address = f"10.0.1.{number}"
            conn = harness.dial(address)
            response = conn.join(make_hello(**{"host": "second", **first, **fields}))
            self.assertIsInstance(response, Reject, code)
            self.assertTrue(response.reason.startswith(f"{code}: "), f"{code}: {response}")
            harness.turn()
            self.assertTrue(conn.closed, code)
            self.line("refused", address, code, level=LogLevel.warn)
        version = harness.dial("10.0.0.2", version=2)
        self.assertTrue(version.join(host="second").reason.startswith("version-mismatch: "))
        self.assertEqual(harness.state(), before)

    def test_rejection_log_is_rate_limited(self) -> None:
        harness = ClockedController(window(min_rank_start=9))
        harness.dial().join(host="a")
        self.clear_log()
        for _ in range(20):
            harness.dial("10.0.0.2").join(host="a")
        harness.dial("10.0.0.2").join(host="b", devices=0)
        self.assertEqual(len([line for line in self.lines() if "refused" in line]), 2)
        harness.clock.advance(61)
        self.line("19 more", "'a'", "10.0.0.2", "60 s", "duplicate-host")

    def test_refusal_codes_are_unique_and_kebab_case(self) -> None:
        codes = [code.value for code in RefusalCode]
        self.assertEqual(len(set(codes)), len(codes))
        for code in codes:
            self.assertRegex(code, r"\A[a-z]+(-[a-z]+)*\Z")

    def test_late_hello_is_rejected_with_phase(self) -> None:
        harness = ClockedController(window(target_ranks=1))
        member = harness.dial()
        member.join()
        harness.turn()
        phases = [
            ("training", lambda: None),
            ("done", lambda: member.send(member.talk.encode_exit(0)) or member.hang_up()),
        ]
        for phase, enter_phase in phases:
            enter_phase()
            harness.turn()
            self.assertEqual(harness.state()["phase"], phase)
            response = harness.dial().join(host="late")
            self.assertTrue(response.reason.startswith("window-closed: "), response)
            self.assertIn(phase, response.reason)
        failed = ClockedController(window(min_rank_start=9))
        failed.clock.advance(600)
        response = failed.dial().join()
        self.assertTrue(response.reason.startswith("window-closed: "), response)
        self.assertIn("failed", response.reason)

    def test_refused_hello_changes_nothing(self) -> None:
        harness = ClockedController(window(min_rank_start=9))
        before = harness.state()
        wrong = make_hello(local_devices=b"", dataset_sig=b"x" * 32, run_id="evil", model_sig=b"x" * 32)
        self.assertIsInstance(harness.dial().join(wrong), Reject)
        self.assertEqual(harness.state(), before)
        self.assertIsInstance(harness.dial().join(dataset_sig=b"y" * 32, run_id="good", model_sig=b"y" * 32), Accept)

    def test_bytes_after_a_refusal_are_ignored(self) -> None:
        for follows in (b"rubbish", encode_join(ZERO_KEY, 4, make_hello("again"))):
            harness = ClockedController()
            self.clear_log()
            conn = harness.dial(reads=False)
            refused = conn.talk.hello(make_hello(host=" "))
            conn.send(refused + follows)
            conn.send(follows)
            self.assertEqual([type(response) for response in conn.messages()], [Reject])
            self.assertEqual(len(self.lines()), 1)
            self.assertEqual(harness.state()["joined_hosts"], 0)

    def test_bytes_after_a_bad_frame_are_ignored(self) -> None:
        harness = ClockedController()
        self.clear_log()
        conn = harness.dial(reads=False)
        conn.send(JOIN_MAGIC + b"rubbish")
        conn.send(encode_join(ZERO_KEY, 4, make_hello()))
        self.assertEqual((conn.received(), len(self.lines())), (b"", 1))
        self.assertEqual(harness.state()["joined_hosts"], 0)

    def test_peer_that_never_reads_its_reject_is_aborted_after_two_seconds(self) -> None:
        harness = ClockedController()
        conn = harness.dial(reads=False)
        conn.join(host=" ")
        self.assertTrue(conn.transport.disconnecting)
        harness.clock.advance(1.999)
        self.assertFalse(conn.transport.aborted)
        harness.clock.advance(0.001)
        harness.turn()
        self.assertTrue(conn.closed)
        self.assertTrue(conn.transport.aborted)


class DeadlineTests(InMemoryTestCase):
    def test_incomplete_hello_times_out(self) -> None:
        complete = encode_join(ZERO_KEY, 4, make_hello())
        for sent in (b"", complete[:1], complete[:24], complete[:-1]):
            harness = ClockedController()
            self.clear_log()
            conn = harness.dial(port=4711)
            harness.clock.advance(4)
            conn.send(JOIN_MAGIC + sent)
            harness.clock.advance(9.999)
            self.assertFalse(conn.transport.aborted, sent)
            harness.clock.advance(0.001)
            harness.turn()
            self.assertTrue(conn.closed, sent)
            self.assertEqual(conn.received(), b"")
            self.line("10.0.0.1:4711", "hello within 10 s", level=LogLevel.info)
            self.assertEqual(len(self.lines()), 1)
            self.assertEqual(harness.ends(), {"hello-deadline": 1})

    def test_trickled_bytes_do_not_extend_deadline(self) -> None:
        harness = ClockedController()
        conn = harness.dial()
        for byte in conn.talk.hello(make_hello())[:10]:
            conn.send(bytes((byte,)))
            harness.clock.advance(1)
        self.assertFalse(conn.transport.aborted)
        conn.send(b"\0")
        # The deadline started at the fourth byte, 3 s after the first.
        harness.clock.advance(3)
        self.assertTrue(conn.transport.aborted)

    def test_complete_hello_cancels_deadline(self) -> None:
        harness = ClockedController(window(min_rank_start=2))
        conn = harness.dial()
        complete = conn.talk.hello(make_hello())
        conn.send(complete[:-1])
        harness.clock.advance(9.999)
        conn.send(complete[-1:])
        self.assertIsInstance(conn.messages()[0], Accept)
        harness.clock.advance(200)
        self.assertFalse(conn.transport.aborted)

    def test_hello_deadline_is_scaled(self) -> None:
        harness = ClockedController(limits=Limits.at(0.1))
        conn = harness.dial()
        conn.send(JOIN_MAGIC)
        harness.clock.advance(1)
        self.assertTrue(conn.transport.aborted)


def member_message(value: Any, version: int | None = None, key: bytes | None = None) -> Callable[[FakeDial], bytes]:
    return lambda conn: encode_join(conn.talk.salt if key is None else key, version or conn.talk.version, value)


def member_frame(kind: FrameKind) -> Callable[[FakeDial], bytes]:
    return lambda conn: encode_frame(conn.talk.salt, 4, kind, join_payload(RankExited(0, 0), 4))


def report_frame(codec: SimulatedClient, payload: bytes) -> bytes:
    return encode_frame(codec.salt or ZERO_KEY, 4, FrameKind.REPORT, payload)


BOOM = RankError("ValueError", "boom", StackFrame.parse("train.py:7 in f: g()"))
REPORT = encode_report(0, BOOM)
VIOLATIONS: tuple[tuple[str, Callable[[FakeDial], bytes], str], ...] = (
    ("a rank outside its Accept", member_message(RankExited(2, 0)), "RankExited"),
    ("the largest rank", member_message(RankExited(0xFFFFFFFF, 0)), "RankExited"),
    ("another key", member_message(RankExited(0, 0), key=OTHER_TOKEN), "authentication"),
    ("another version", member_message(RankExited(0, 0), version=2), "version 2"),
    ("an unsupported version", member_message(RankExited(0, 0), version=6), "version 6"),
    ("a Hello again", member_message(make_hello()), "only RankExited"),
    ("Accept", member_message(Accept((0,), None, 1)), "only RankExited"),
    ("Abort", member_message(Abort("no")), "only RankExited"),
    ("another kind", member_frame(FrameKind.CONTROL), "only RankExited"),
    ("a retired kind", lambda conn: header(4, kind=5), "kind 5"),
    (
        "a heartbeat with another key",
        lambda conn: encode_frame(OTHER_TOKEN, 4, FrameKind.CAN_RESTART, b""),
        "authentication",
    ),
    ("no frame", lambda conn: b"GET /", "47455420"),
    ("a payload that does not decode", lambda conn: encode_frame(conn.talk.salt, 4, FrameKind.JOIN, b"\4"), "number"),
    ("over 4 KiB", lambda conn: header(4097), "4097"),
)


class MemberFrameTests(InMemoryTestCase):
    def in_window(self) -> tuple[ClockedController, FakeDial]:
        harness = ClockedController(window(min_rank_start=9))
        conn = harness.dial(port=4711)
        self.assertEqual(conn.join(devices=2).ranks, (0, 1))
        harness.turn()
        self.clear_log()
        return harness, conn

    def form_world(self) -> tuple[ClockedController, FakeDial, FakeDial]:
        harness = ClockedController(window(target_ranks=3))
        conn = harness.dial(port=4711)
        conn.join(devices=2)
        other = harness.dial("10.0.0.2")
        other.join(host="other")
        harness.turn()
        self.assertEqual(harness.state()["phase"], "training")
        self.assertIsInstance(conn.messages()[0], WorldFormed)
        self.assertIsInstance(other.messages()[0], WorldFormed)
        self.clear_log()
        return harness, conn, other

    def test_heartbeat_has_no_reply_or_log(self) -> None:
        for conn in (self.in_window()[1], self.form_world()[1]):
            conn.send(conn.talk.heartbeat() * 3)
            self.assertFalse(conn.transport.disconnecting or conn.transport.aborted)
            self.assertEqual((conn.received(), self.lines()), (b"", []))

    def test_violation_in_window_removes_member(self) -> None:
        table = (*VIOLATIONS, ("RankExited", member_message(RankExited(0, 0)), "RankExited"))
        for name, sent, reason in table:
            harness, conn = self.in_window()
            conn.send(sent(conn))
            harness.turn()
            self.assertTrue(conn.closed, name)
            self.assertEqual(conn.received(), b"", name)
            self.assertEqual(harness.state()["joined_ranks"], 0, name)
            self.line("'gpu-a'", "10.0.0.1:4711", reason, level=LogLevel.warn)
            self.line("'gpu-a' left", "protocol error")
            self.assertEqual(len(self.lines()), 2, name)
            self.assertIsInstance(harness.dial().join(), Accept, name)

    def test_violation_during_training_fails_run(self) -> None:
        for name, sent, reason in VIOLATIONS:
            harness, conn, other = self.form_world()
            conn.send(sent(conn))
            harness.turn()
            self.assertTrue(conn.closed, name)
            self.assertEqual(conn.received(), b"", name)
            self.line("'gpu-a'", "10.0.0.1:4711", reason, "closing", level=LogLevel.warn)
            (abort,) = other.messages()
            self.assertIsInstance(abort, Abort, name)
            self.assertIn("'gpu-a'", abort.reason)
            self.assertIn("protocol error", abort.reason)
            self.assertEqual(harness.state()["phase"], "failed")

    def test_rank_that_exits_twice_is_a_violation(self) -> None:
        harness, conn, other = self.form_world()
        conn.send(conn.talk.encode_exit(0))
        self.clear_log()
        conn.send(conn.talk.encode_exit(0))
        harness.turn()
        self.assertTrue(conn.closed)
        self.line("'gpu-a'", "RankExited for rank 0", "already", "closing")
        (abort,) = other.messages()
        self.assertIn("rank 1", abort.reason)

    def test_report_appears_in_log_and_abort_reason(self) -> None:
        harness, conn, other = self.form_world()
        conn.send(conn.talk.encode_error_report(1, BOOM))
        self.assertEqual(self.lines(), [])
        conn.send(conn.talk.encode_exit(1, 3))
        self.line("'gpu-a': rank 1", "code 3", BOOM.text, level=LogLevel.warn)
        harness.turn()
        (abort,) = other.messages()
        self.assertIsInstance(abort, Abort)
        for part in ("rank 1", "'gpu-a'", "code 3", BOOM.text):
            self.assertIn(part, abort.reason)

    def test_report_rank_is_mapped_to_final_rank(self) -> None:
        harness = ClockedController(window(target_ranks=3))
        departed = harness.dial("10.0.0.3")
        departed.join(host="departed")
        conn = harness.dial("10.0.0.2")
        self.assertEqual(conn.join(host="moved", devices=2).ranks, (1, 2))
        departed.reset()
        harness.dial("10.0.0.4").join(host="last")
        harness.turn()
        self.assertIsInstance(conn.messages()[0], WorldFormed)
        self.assertEqual(conn.talk.envelope["worker"]["ranks"], [0, 1])
        conn.send(conn.talk.encode_error_report(2, BOOM) + conn.talk.encode_exit(2, 1))
        self.line("'moved': rank 1", "rank 2", "code 1", BOOM.text)
        self.assertEqual([each["rank"] for each in run_summary(harness.controller.run)["rank_errors"]], [1])

    def test_invalid_report_is_a_violation(self) -> None:
        for name, sent, reason in (
            ("a rank of another host", lambda codec: codec.encode_error_report(2, BOOM), "a report for rank 2"),
            ("no rank at all", lambda codec: codec.encode_error_report(99, BOOM), "a report for rank 99"),
            (
                "after its exit",
                lambda codec: codec.encode_exit(0) + codec.encode_error_report(0, BOOM),
                "a report for rank 0, which",
            ),
            ("no JSON", lambda codec: report_frame(codec, b"boom"), "JSON"),
            (
                "no rank",
                lambda codec: report_frame(codec, REPORT.replace(b"0", b"-1")),
                "rank -1",
            ),
        ):
            with self.subTest(name):
                harness, conn, other = self.form_world()
                conn.send(sent(conn.talk))
                harness.turn()
                self.assertTrue(conn.closed)
                self.line("'gpu-a'", "10.0.0.1:4711", reason, "closing", level=LogLevel.warn)
                (abort,) = other.messages()
                self.assertIn("protocol error", abort.reason)

    def test_second_report_for_a_rank_is_a_violation(self) -> None:
        harness, conn, _ = self.form_world()
        conn.send(conn.talk.encode_error_report(0, BOOM) * 2)
        harness.turn()
        self.assertTrue(conn.closed)
        self.line("duplicate", "rank 0", "closing", level=LogLevel.warn)

    def test_report_before_the_world_is_a_violation(self) -> None:
        harness, conn = self.in_window()
        conn.send(conn.talk.encode_error_report(0, BOOM))
        harness.turn()
        self.assertTrue(conn.closed)
        self.line("report before", level=LogLevel.warn)
        self.assertEqual(harness.state()["joined_ranks"], 0)

    def test_report_instead_of_a_hello_is_refused(self) -> None:
        harness = ClockedController(window(min_rank_start=9))
        conn = harness.dial()
        conn.send(JOIN_MAGIC + encode_frame(ZERO_KEY, 4, FrameKind.REPORT, REPORT))
        (response,) = conn.messages()
        self.assertIn("not-a-join", response.reason)

    def test_report_under_another_key_is_a_violation(self) -> None:
        _, conn, _ = self.form_world()
        conn.send(encode_frame(bytes(16), 4, FrameKind.REPORT, REPORT))
        self.assertTrue(conn.transport.disconnecting)
        self.line("authentication")

    def test_frames_after_violation_are_ignored(self) -> None:
        harness, conn, _ = self.form_world()
        conn.send(encode_join(conn.talk.salt, 4, make_hello()) + conn.talk.encode_exit(0, 7))
        harness.turn()
        self.assertEqual([line for line in self.lines() if "code 7" in line], [])

    def test_frame_pipelined_with_hello_has_member_size_limit(self) -> None:
        harness = ClockedController(window(min_rank_start=9), token=TOKEN)
        conn = harness.dial(token=TOKEN)
        conn.send(conn.talk.hello(make_hello()) + header(4097))
        self.assertEqual([type(response) for response in conn.messages()], [Accept])
        harness.turn()
        self.assertTrue(conn.closed)
        self.assertEqual(harness.state()["joined_hosts"], 0)

    def test_fragmented_4_kib_frame_is_accepted(self) -> None:
        _, conn, _ = self.form_world()
        exits = join_payload(RankExited(1, 0), 4).ljust(4096, b"\0")
        for byte in encode_frame(conn.talk.salt, 4, FrameKind.JOIN, exits):
            conn.send(bytes((byte,)))
        self.line("'gpu-a': rank 1 exited with code 0")
        self.assertFalse(conn.transport.disconnecting or conn.transport.aborted)

    def test_exits_of_all_ranks_may_arrive_in_one_segment(self) -> None:
        _, conn, _ = self.form_world()
        conn.send(conn.talk.encode_exit(1) + conn.talk.encode_exit(0))
        self.assertRegex("\n".join(self.lines()), r"\A'gpu-a'.*rank 1.*code 0\n'gpu-a'.*rank 0.*code 0\Z")

    def test_truncated_frame_at_eof_is_not_a_violation(self) -> None:
        _, conn = self.in_window()
        conn.send(encode_join(conn.talk.salt, 4, RankExited(0, 0))[:-1])
        conn.hang_up()
        self.assertEqual(len(self.lines()), 1)
        self.line("'gpu-a' left", "closed")


class RejectLimitTests(InMemoryTestCase):
    """--max-rejects counts each authenticated host once."""

    def test_one_refusal_more_than_the_limit_fails_the_window(self) -> None:
        harness = ClockedController(window(min_rank_start=9, max_rejects=2))
        member = harness.dial()
        member.join(host="in")
        for number in range(3):
            self.assertEqual(harness.state()["phase"], "waiting")
            harness.dial(f"10.0.0.{number}").join(host=" ")
            harness.turn()
        self.assertEqual(harness.state()["phase"], "failed")
        (abort,) = member.messages()
        self.assertIsInstance(abort, Abort)
        self.assertRegex(abort.reason, r"\b3\b.*\b2\b.*--max-rejects")

    def test_repeatedly_rejected_host_counts_once(self) -> None:
        harness = ClockedController(window(min_rank_start=9, max_rejects=2))
        for _ in range(50):
            harness.dial("10.0.0.7").join(host=" ")
            harness.dial("10.0.0.8").join(host=" ")
            harness.turn()
        self.assertEqual(harness.state()["phase"], "waiting")
        harness.dial("10.0.0.8").join(host="\t")
        harness.turn()
        self.assertEqual(harness.state()["phase"], "failed")

    def test_refused_hosts_use_bounded_memory(self) -> None:
        with mock.patch.object(join_window, "MAX_KNOWN_REFUSED", 2):
            harness = ClockedController(window(min_rank_start=9, max_rejects=5))
            for number in (0, 1, 2, 0, 1, 2):
                harness.dial(f"10.0.0.{number}").join(host=" ")
                harness.turn()
            self.assertEqual(harness.controller.run.window.refused, 4)

    def test_unauthenticated_connections_do_not_count(self) -> None:
        harness = ClockedController(window(min_rank_start=9, max_rejects=1), token=TOKEN)
        for number in range(50):
            conn = harness.dial()
            conn.send(JOIN_MAGIC + (b"rubbish" if number % 2 else hello_frame(ZERO_KEY, 4)))
            harness.turn()
        self.assertEqual(harness.state()["phase"], "waiting")

    def test_zero_disables_limit(self) -> None:
        harness = ClockedController(window(min_rank_start=9, max_rejects=0))
        for number in range(200):
            harness.dial().join(host=" " * (number + 1))
            harness.turn()
        self.assertEqual(harness.state()["phase"], "waiting")

    def test_rejections_after_target_do_not_count(self) -> None:
        harness = ClockedController(window(target_ranks=1, max_rejects=2))
        harness.dial().join(host="in")
        for number in range(5):
            self.assertTrue(harness.dial().join(host=f"late{number}").reason.startswith("window-closed: "))
        harness.turn()
        self.assertEqual(harness.state()["phase"], "training")

    def test_refusals_after_the_window_do_not_count(self) -> None:
        harness = ClockedController(window(target_ranks=1, max_rejects=1))
        harness.dial().join(host="in")
        harness.turn()
        for number in range(5):
            harness.dial().join(host=f"late{number}")
            harness.turn()
        self.assertEqual(harness.state()["phase"], "training")


class AuthFailureTests(InMemoryTestCase):
    def failure(self, harness: ClockedController) -> str:
        harness.clock.advance(600)
        failure = harness.controller.run.failure
        assert failure is not None
        return failure

    def test_failure_counts_missing_and_wrong_tokens(self) -> None:
        harness = ClockedController(window(min_rank_start=9), token=TOKEN)
        for key in (*[ZERO_KEY] * 6, *[b"x" * 16] * 2):
            harness.dial().send(JOIN_MAGIC + hello_frame(key, 4))
        self.assertIn("6 had no token, 2 had a wrong token", self.failure(harness))

    def test_failure_counts_unexpected_tokens(self) -> None:
        harness = ClockedController(window(min_rank_start=9))
        harness.dial().send(JOIN_MAGIC + hello_frame(TOKEN, 4))
        self.assertIn("1 had a token", self.failure(harness))

    def test_failure_omits_zero_counts(self) -> None:
        self.assertNotIn(";", self.failure(ClockedController(window(min_rank_start=9))))


class SettingsTests(InMemoryTestCase):
    def test_configured_signature_applies_to_first_host(self) -> None:
        harness = ClockedController(RunSettings(dataset_sig=b"d" * 32))
        response = harness.dial().join(dataset_sig=b"e" * 32)
        self.assertTrue(response.reason.startswith("dataset-mismatch: "), response)
        self.assertIn("the operator", response.reason)
        self.assertIn("64646464", response.reason)
        self.assertIn("65656565", response.reason)
        self.assertNotIn("646464646464", response.reason)

    def test_manual_window_admits_hosts_past_its_quorum(self) -> None:
        harness = ClockedController(window(min_rank_start=1, start_mode=MANUAL))
        for number in range(3):
            self.assertIsInstance(harness.dial().join(host=f"h{number}"), Accept)
            harness.turn()
        self.assertEqual(harness.state()["joined_ranks"], 3)

    def test_version_2_hosts_get_replies_in_version_2(self) -> None:
        harness = ClockedController(window(target_ranks=2))
        conns = [harness.dial(version=2), harness.dial(version=2)]
        for number, conn in enumerate(conns):
            self.assertIsInstance(conn.join(Hello(f"h{number}", b"\0", (), "", bytes(32))), Accept)
        harness.turn()
        for conn in conns:
            self.assertIsInstance(conn.messages()[0], WorldFormed)


class RankZeroTests(InMemoryTestCase):
    def test_loopback_rank0_is_advertised_at_controller_address(self) -> None:
        for first, expected in (("127.0.0.1", CONTROLLER_ADDRESS), ("10.0.0.7", "10.0.0.7")):
            harness = ClockedController(window(target_ranks=2))
            conns = [harness.dial(first), harness.dial("10.0.0.2")]
            for number, conn in enumerate(conns):
                conn.transport.hostAddr = IPv4Address("TCP", CONTROLLER_ADDRESS if conn is conns[1] else first, 29500)
                self.assertIsInstance(conn.join(host=f"h{number}"), Accept)
            harness.turn()
            for conn in conns:
                conn.messages()
                self.assertEqual(conn.talk.envelope["flodl_tw"]["rank0_address"], expected)


class UnixTests(InMemoryTestCase):
    def test_unix_peer_gets_loopback_and_default_port(self) -> None:
        harness = ClockedController(window(target_ranks=1))
        conn = harness.dial()
        conn.transport.hostAddr = UNIXAddress("/run/flodl.sock")
        conn.transport.protocol = harness.front.buildProtocol(UNIXAddress(""))
        conn.transport.protocol.makeConnection(conn.transport)
        self.assertIsInstance(conn.join(host="a"), Accept)
        harness.turn()
        conn.messages()
        self.assertEqual(conn.talk.envelope["controller"], {"host": "127.0.0.1", "port": 29500})
        self.line("joined", "'a'", "127.0.0.1", "rank 0")

    def test_unix_peer_is_logged_without_address(self) -> None:
        harness = ClockedController()
        conn = harness.dial()
        conn.transport.protocol = harness.front.buildProtocol(UNIXAddress(""))
        conn.transport.protocol.makeConnection(conn.transport)
        conn.send(b"SSH-")
        self.line("Unix socket", "SSH")


class HeartbeatTests(InMemoryTestCase):
    """TCP keepalive cannot detect a stopped agent, because its kernel still responds."""

    def world(self) -> tuple[ClockedController, list[FakeDial]]:
        harness = ClockedController(window(target_ranks=2))
        conns = join_hosts(harness, 2)
        harness.turn()
        for conn in conns:
            conn.messages()
        return harness, conns

    def test_host_fails_after_30_s_without_heartbeat(self) -> None:
        harness, (frozen, other) = self.world()
        for _ in range(10):
            frozen.send(frozen.talk.heartbeat())
            harness.clock.advance(5)
        self.assertEqual(other.messages(), [])
        harness.clock.pump([5, 5, 5, 5, 4.9])
        self.assertEqual(other.messages(), [])
        harness.clock.advance(0.2)
        harness.turn()
        self.assertRegex(other.messages()[0].reason, "'h0'.*responding.*rank 0")
        self.assertTrue(frozen.transport.aborted)

    def test_controller_pause_does_not_fail_hosts(self) -> None:
        harness, conns = self.world()
        conns[0].send(conns[0].talk.heartbeat())
        harness.clock.advance(60)
        harness.clock.advance(1)
        conns[0].send(conns[0].talk.heartbeat())
        harness.clock.advance(20)
        self.assertEqual([conn.messages() for conn in conns], [[], []])

    def test_agent_that_never_sends_heartbeats_has_no_timeout(self) -> None:
        harness, conns = self.world()
        harness.clock.advance(10_000)
        self.assertEqual([conn.messages() for conn in conns], [[], []])

    def test_finished_host_has_no_heartbeat_timeout(self) -> None:
        harness, (first, second) = self.world()
        first.send(first.talk.heartbeat() + first.talk.encode_exit(0))
        first.hang_up()
        harness.clock.advance(100)
        self.assertEqual((second.messages(), harness.state()["phase"]), ([], "training"))
