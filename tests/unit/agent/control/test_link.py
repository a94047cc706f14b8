"""Tests for the agent's side of the control connection."""

from __future__ import annotations

from typing import Any
from unittest import mock

from twisted.internet.defer import CancelledError, TimeoutError  # noqa: A004  Twisted's own
from twisted.internet.error import ConnectionDone, ConnectionLost

from flodl_tw.agent.control.link import HEARTBEAT_SECS, JoinLink, LinkEnded, LinkEvent
from flodl_tw.core.status.run_json import run_summary
from flodl_tw.core.wire.framing import FrameKind, encode_frame
from flodl_tw.core.wire.messages import Abort, Accept, JoinMessage, RankExited, Reject, WorldFormed, encode_join
from flodl_tw.core.wire.rank_errors import RankError, encode_report
from flodl_tw.limits import CLOSE_GRACE, Limits
from flodl_tw.net.factory import QuietFactory
from flodl_tw.testing import ClockedController, FakeDial, make_hello
from tests.support.in_memory import FIRST_ROUND, TOKEN, InMemoryTestCase, window
from tests.unit.agent.links import AgentTestCase, LinkTransport, decode_hello

ACCEPT = Accept((0,), None, 600)
WORLD = WorldFormed("7b7d", None)
ABORT = Abort("over")
BOOM = RankError("ValueError", "boom")
REJECT = Reject("window-closed: late")


def frame(message: JoinMessage) -> bytes:
    return encode_join(TOKEN, 4, message)


class LinkTestCase(AgentTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.hello = make_hello("gpu-a")
        self.link = JoinLink(self.reactor, Limits(), self.hello, TOKEN)
        self.transport = self.connect()

    def connect(self, *, reads: bool = True) -> LinkTransport:
        transport = LinkTransport(self.reactor, None, reads=reads)
        self.addCleanup(transport.handle.close)
        transport.protocol = self.link
        self.link.makeConnection(transport)
        return transport

    def receive(self, *messages: JoinMessage) -> None:
        self.link.dataReceived(b"".join(map(frame, messages)))

    def queued(self) -> list[LinkEvent]:
        events: list[LinkEvent] = []
        self.link.deliver_to(events.append)
        return events


class TestHello(LinkTestCase):
    def test_nothing_is_sent_before_greet(self) -> None:
        self.assertEqual(self.transport.value(), b"")
        self.link.send_hello()
        self.assertEqual(decode_hello(self.transport.value()), self.hello)

    def test_factory_builds_link_quietly(self) -> None:
        factory = QuietFactory(lambda: self.link)
        self.assertIs(factory.buildProtocol(None), self.link)
        self.assertFalse(factory.noisy)


class TestEvents(LinkTestCase):
    def test_early_events_are_queued(self) -> None:
        self.receive(ACCEPT, WORLD)
        self.assertEqual(self.successResultOf(self.link.next(30)), ACCEPT)
        self.assertEqual(self.successResultOf(self.link.next(30)), WORLD)
        self.assertNoResult(waiting := self.link.next(30))
        self.receive(ABORT)
        self.assertEqual(self.successResultOf(waiting), ABORT)
        self.assertEqual(self.timers(), [])

    def test_event_after_timeout_is_kept(self) -> None:
        waiting = self.link.next(30)
        self.reactor.advance(29.9)
        self.assertNoResult(waiting)
        self.reactor.advance(0.1)
        self.failureResultOf(waiting, TimeoutError)
        self.assertEqual(self.timers(), [])
        self.receive(ACCEPT)
        self.assertEqual(self.successResultOf(self.link.next(30)), ACCEPT)

    def test_cancelled_wait_loses_no_event(self) -> None:
        waiting = self.link.next(30)
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.assertEqual(self.timers(), [])
        self.receive(ACCEPT)
        self.assertEqual(self.queued(), [ACCEPT])

    def test_listener_receives_queued_then_live_events(self) -> None:
        self.receive(ACCEPT, WORLD)
        events = self.queued()
        self.assertEqual(events, [ACCEPT, WORLD])
        self.receive(ABORT)
        self.transport.lose(ConnectionDone())
        self.assertEqual(events, [ACCEPT, WORLD, ABORT, LinkEnded("closed")])

    def test_fragmented_input(self) -> None:
        for byte in b"".join(map(frame, (ACCEPT, WORLD, ABORT))):
            self.link.dataReceived(bytes((byte,)))
        self.assertEqual(self.queued(), [ACCEPT, WORLD, ABORT])

    def test_reject_and_close_are_separate_events(self) -> None:
        waiting = self.link.next(30)
        self.receive(REJECT)
        self.transport.lose(ConnectionDone())
        self.assertEqual(self.successResultOf(waiting), REJECT)
        self.assertEqual(self.successResultOf(self.link.next(30)), LinkEnded("closed"))
        self.assertTrue(self.link.ended)
        self.successResultOf(self.link.gone)

    def test_reset_is_reported_as_lost(self) -> None:
        self.transport.lose(ConnectionLost())
        self.assertEqual(self.queued(), [LinkEnded("lost")])

    def test_disconnect_fires_pending_wait(self) -> None:
        waiting = self.link.next(30)
        self.transport.lose(ConnectionDone())
        self.assertEqual(self.successResultOf(waiting), LinkEnded("closed"))
        self.assertEqual(self.timers(), [])


class TestProtocolErrors(LinkTestCase):
    FAULTS: tuple[tuple[bytes, str], ...] = (
        (b"HTTP", "48545450.*c4170df1"),
        (encode_join(bytes(16), 4, ACCEPT), "Accept.*authentication"),
        (encode_join(TOKEN, 2, ACCEPT), "Accept.*version 2.* 4"),
        (encode_frame(TOKEN, 4, FrameKind.CONTROL, b""), "control frame"),
        (frame(ACCEPT) * 2, "unexpected Accept"),
    )

    def test_protocol_error_closes_link_with_reason(self) -> None:
        for data, pattern in self.FAULTS:
            with self.subTest(pattern):
                self.setUp()
                waiting = self.link.next(30)
                self.link.dataReceived(data)
                self.assertTrue(self.transport.disconnecting)
                self.assertNoResult(waiting)
                self.reactor.advance(0)
                event = self.successResultOf(waiting)
                self.assertEqual(event, LinkEnded(mock.ANY, fault=True))
                self.assertRegex(event.how, pattern)
                self.assertEqual(self.timers(), [])

    def test_input_after_error_is_ignored(self) -> None:
        self.link.dataReceived(b"HTTP")
        self.receive(ACCEPT)
        self.reactor.advance(0)
        (event,) = self.queued()
        self.assertIsInstance(event, LinkEnded)

    def test_input_before_error_is_delivered(self) -> None:
        self.receive(ACCEPT)
        self.link.dataReceived(b"HTTP")
        self.reactor.advance(0)
        first, second = self.queued()
        self.assertEqual(first, ACCEPT)
        self.assertIs(getattr(second, "fault", None), True)


class TestShutdown(LinkTestCase):
    def test_close_aborts_after_grace_period(self) -> None:
        self.transport.handle.close()
        self.link = JoinLink(self.reactor, Limits(), self.hello, TOKEN)
        transport = self.connect(reads=False)
        self.link.close()
        self.link.close()
        self.assertEqual(self.timers(), [CLOSE_GRACE])
        self.reactor.advance(CLOSE_GRACE - 0.1)
        self.assertFalse(transport.aborted)
        self.reactor.advance(0.1)
        self.assertTrue(transport.aborted)
        self.successResultOf(self.link.gone)
        self.assertEqual(self.timers(), [])

    def test_completed_close_is_not_aborted(self) -> None:
        self.link.close()
        self.reactor.advance(0)
        self.successResultOf(self.link.gone)
        self.assertEqual((self.timers(), self.transport.aborted), ([], False))
        self.link.close()
        self.assertEqual(self.timers(), [])

    def test_exit_report_uses_accepted_rank(self) -> None:
        self.receive(ACCEPT)
        self.link.report_exit(0, -15)
        self.assertEqual(self.transport.value(), frame(RankExited(0, -15)))

    def test_heartbeats_stop_on_disconnect(self) -> None:
        self.receive(ACCEPT)
        beat = encode_frame(TOKEN, 4, FrameKind.CAN_RESTART, b"")
        self.link.start_heartbeats()
        self.link.start_heartbeats()
        self.assertEqual(self.transport.value(), beat)
        self.reactor.advance(HEARTBEAT_SECS)
        self.assertEqual(self.transport.value(), 2 * beat)
        self.transport.lose(ConnectionLost())
        self.assertEqual(self.timers(), [])
        self.link.start_heartbeats()
        self.assertEqual(self.timers(), [])

    def test_heartbeats_stop_on_close(self) -> None:
        self.receive(ACCEPT)
        self.link.start_heartbeats()
        self.link.close()
        self.reactor.advance(0)
        self.assertEqual(self.timers(), [])

    def test_report_after_disconnect_is_ignored(self) -> None:
        self.receive(ACCEPT)
        self.transport.lose(ConnectionLost())
        self.link.report_exit(0, 1)
        self.link.report_error(0, BOOM)
        self.assertEqual(self.transport.value(), b"")

    def test_rank_error_is_sent_as_report_frame(self) -> None:
        self.receive(ACCEPT)
        self.link.report_error(0, BOOM)
        self.link.report_exit(0, 1)
        report = encode_frame(TOKEN, 4, FrameKind.REPORT, encode_report(0, BOOM))
        self.assertEqual(self.transport.value(), report + frame(RankExited(0, 1)))

    def test_disconnect_deferred_can_be_cancelled(self) -> None:
        self.link.gone.cancel()
        self.failureResultOf(self.link.gone, CancelledError)
        self.transport.lose(ConnectionDone())
        self.assertTrue(self.link.ended)


class LinkedHost:
    def __init__(self, test: InMemoryTestCase, server: ClockedController, token: bytes | None, **hello: Any) -> None:
        self.server = server
        self.connection: FakeDial = server.dial()
        self.link = JoinLink(server.clock, Limits(), make_hello(**hello), token)
        self.transport = LinkTransport(server.clock, None)
        test.addCleanup(self.transport.handle.close)
        self.transport.protocol = self.link
        self.link.makeConnection(self.transport)
        self.link.send_hello()
        self.pump()

    def pump(self) -> None:
        """Deliver pending data and closes in both directions."""
        for _ in range(4):
            sent = self.transport.value()
            self.transport.clear()
            if sent:
                self.connection.send(sent)
            self.server.turn()
            if reply := self.connection.received():
                self.link.dataReceived(reply)
            if self.connection.closed:
                self.transport.lose(ConnectionDone())


class TestWithController(InMemoryTestCase):
    def host(self, server: ClockedController, token: bytes | None = None, **hello: Any) -> LinkedHost:
        return LinkedHost(self, server, token, **hello)

    def collect_events(self, host: LinkedHost) -> list[LinkEvent]:
        seen: list[LinkEvent] = []
        host.link.deliver_to(seen.append)
        return seen

    def test_host_completes_run(self) -> None:
        for token in (None, TOKEN):
            with self.subTest(token=token):
                server = ClockedController(window(target_ranks=2), token=token)
                host = self.host(server, token, host="gpu-a", devices=2)
                events = self.collect_events(host)
                host.pump()
                self.assertEqual([type(event) for event in events], [Accept, WorldFormed])
                self.assertEqual(host.link.talk.ranks, (0, 1))
                host.link.report_exit(0, 0)
                host.link.report_exit(1, 0)
                host.pump()
                host.link.close()
                host.connection.hang_up()
                host.pump()
                self.assertEqual(server.state()["phase"], "done")
                self.assertEqual(events[2:], [LinkEnded("closed")])

    def test_rank_error_appears_in_run_summary(self) -> None:
        server = ClockedController(window(target_ranks=1), token=TOKEN)
        host = self.host(server, TOKEN, host="gpu-a")
        events = self.collect_events(host)
        host.pump()
        host.link.report_error(0, BOOM)
        host.link.report_exit(0, 3)
        host.pump()
        reason = events[2].reason
        self.assertRegex(reason, "rank 0 .*'gpu-a'.*code 3.*ValueError: boom")
        self.assertEqual(events[2:], [Abort(reason), LinkEnded("closed")])
        self.assertEqual(
            run_summary(server.controller.run),
            {
                "run_id": server.controller.run.run_id,
                "phase": "failed",
                "failure": reason,
                "failure_cause": mock.ANY,
                "exited_ranks": 1,
                "hold": None,
                "rank_errors": [{"rank": 0, "type": "ValueError", "message": "boom", "line": ""}],
                **FIRST_ROUND,
            },
        )

    def test_a_refusal_is_read_before_the_close(self) -> None:
        server = ClockedController(window(min_rank_start=9))
        self.host(server, host="gpu-a")
        second = self.host(server, host="gpu-a")
        reject, ended = self.collect_events(second)
        assert isinstance(reject, Reject)
        self.assertTrue(reject.reason.startswith("duplicate-host: "), reject)
        self.assertEqual(ended, LinkEnded("closed"))

    def test_bad_token_closes_without_reply(self) -> None:
        server = ClockedController(window(min_rank_start=9), token=TOKEN)
        for token in (None, bytes(range(16))):
            with self.subTest(token=token):
                self.assertEqual(self.collect_events(self.host(server, token)), [LinkEnded("closed")])
