"""SimulatedHost against a ClockedController."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint
from twisted.internet.error import ConnectionLost, ConnectionRefusedError  # noqa: A004  Twisted's own
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock

from flodl_tw.core.run.restart_policy import RoundSettings
from flodl_tw.core.run.settings import RunSettings
from flodl_tw.core.wire.extensions import CanRestart
from flodl_tw.core.wire.messages import Abort, Accept, JoinMessage, Reject, WorldFormed, encode_join
from flodl_tw.testing import ClockedController, HostEndedError, SimulatedHost, make_hello
from tests.support.in_memory import TOKEN, InMemoryTestCase, window
from tests.support.wires import Wire, pump
from tests.unit.agent.links import ManualReactor

HELLO = make_hello("gpu-a", devices=2)


class HostTestCase(InMemoryTestCase):
    def connect(self, fixture: ClockedController, hello: Any = HELLO, **options: Any) -> SimulatedHost:
        """Return a host whose hello is in flight."""
        self.fixture = fixture
        self.clock = Clock()
        host = SimulatedHost(self.clock, hello, **options)
        self.wire = Wire(fixture, host)
        self.addCleanup(self.wire.near.handle.close)
        return host

    def pump(self, secs: float = 0) -> None:
        """Advance the clocks and deliver all pending data."""
        self.clock.advance(secs)
        self.fixture.clock.advance(secs)
        pump(self.fixture, [self.wire])

    def ended(self, host: SimulatedHost) -> HostEndedError:
        """Check that the host disconnected and left no timers, and return its error."""
        self.successResultOf(host.gone)
        self.assertEqual(self.clock.getDelayedCalls(), [])
        assert host.failure is not None
        self.assertIs(self.successResultOf(host.when_ended()), host.failure)
        return host.failure


class LifecycleTests(HostTestCase):
    def test_host_joins_trains_and_reports_exits(self) -> None:
        for token in (None, TOKEN):
            with self.subTest(token):
                host = self.connect(ClockedController(window(target_ranks=2), token=token), token=token, train_secs=5)
                accepted, formed, ended = host.when_accepted(), host.when_formed(), host.when_ended()
                self.assertNoResult(accepted)
                self.pump()
                self.assertEqual((self.successResultOf(accepted).ranks, host.ranks), ((0, 1), (0, 1)))
                world = self.successResultOf(formed)
                self.assertEqual((world.world_size, world.num_workers, world.ranks), (2, 1, (0, 1)))
                self.pump(4.9)
                self.assertNoResult(ended)
                self.pump(0.1)
                self.assertIsNone(self.successResultOf(ended))
                self.assertEqual((host.finished, host.failure, self.clock.getDelayedCalls()), (True, None, []))
                self.assertEqual(self.fixture.state()["phase"], "done")
                # Deferreds requested after the event fire immediately.
                self.assertEqual(self.successResultOf(host.when_accepted()).ranks, (0, 1))
                self.successResultOf(host.when_formed())

    def test_ranks_exit_with_the_configured_code(self) -> None:
        self.connect(ClockedController(window(target_ranks=2)), code=-9)
        self.pump()
        self.pump(1)
        self.assertEqual(self.fixture.controller.run.state.failure.exit_code, -9)

    def test_without_train_secs_host_trains_until_finish(self) -> None:
        host = self.connect(ClockedController(window(target_ranks=2)), train_secs=None)
        self.pump()
        self.pump(9999)
        self.assertNoResult(host.when_ended())
        host.finish()
        host.finish()
        self.pump()
        self.successResultOf(host.when_ended())
        self.assertEqual(self.fixture.state()["phase"], "done")

    def test_restart_resets_the_training_timer(self) -> None:
        settings = replace(window(target_ranks=2), rounds=RoundSettings(max_restarts=1))
        host = self.connect(ClockedController(settings), train_secs=5)
        self.pump()
        first = self.successResultOf(host.when_formed())
        self.pump(4)
        self.fixture.controller.run.restart("new code", "10.0.0.9")
        self.pump()
        second = self.successResultOf(host.when_formed())
        assert first.group is not None
        assert second.group is not None
        self.assertEqual((first.group.round, second.group.round), (0, 1))
        self.assertIs(host.world, second)
        self.pump(4)
        self.assertEqual(self.fixture.state()["phase"], "training")
        self.pump(1)
        self.assertIsNone(self.successResultOf(host.when_ended()))
        self.assertEqual((self.fixture.state()["phase"], self.clock.getDelayedCalls()), ("done", []))

    def test_when_formed_is_pending_between_rounds(self) -> None:
        settings = replace(window(target_ranks=3), rounds=RoundSettings(max_restarts=1))
        host = self.connect(ClockedController(settings))
        other = self.fixture.dial("10.0.0.2")
        other.join(host="gpu-b")
        self.pump()
        self.successResultOf(host.when_formed())
        other.send(other.talk.encode_extension(CanRestart()))
        other.reset()
        self.pump()
        formed = host.when_formed()
        self.assertNoResult(formed)
        self.assertIsNone(host.world)
        self.fixture.controller.run.abort("enough", "10.0.0.9")
        self.pump()
        self.assertIs(self.failureResultOf(formed, HostEndedError).value, self.ended(host))

    def test_host_with_failed_rank_leaves_before_the_next_round(self) -> None:
        settings = replace(window(target_ranks=2), rounds=RoundSettings(max_restarts=1))
        host = self.connect(ClockedController(settings), code=3)
        self.pump()
        self.pump(1)
        self.assertIsNone(self.successResultOf(host.when_ended()))
        self.assertEqual(self.fixture.controller.run.state.first_restart_cause.exit_code, 3)

    def test_cancelling_one_waiter_does_not_affect_others(self) -> None:
        host = self.connect(ClockedController(window(target_ranks=2)))
        first, second, third = (host.when_formed() for _ in range(3))
        self.assertIsNot(first, second)
        first.cancel()
        self.failureResultOf(first, CancelledError)
        second.addCallback(lambda formed: third.cancel())
        self.pump()
        self.successResultOf(second)
        self.failureResultOf(third, CancelledError)


class FailureTests(HostTestCase):
    def test_rejection_fails_all_waiters(self) -> None:
        host = self.connect(ClockedController(RunSettings(dataset_sig=b"\xab" * 32)))
        accepted, formed = host.when_accepted(), host.when_formed()
        self.pump()
        error = self.ended(host)
        self.assertRegex(str(error), "gpu-a.*refused.*dataset-mismatch")
        self.assertIsInstance(error.event, Reject)
        for waiting in (accepted, formed, host.when_formed()):
            self.assertIs(self.failureResultOf(waiting, HostEndedError).value, error)

    def test_abort_during_training(self) -> None:
        host = self.connect(ClockedController(window(target_ranks=2)))
        self.pump()
        self.fixture.controller.run.abort("fire drill", "10.0.0.9")
        self.pump()
        error = self.ended(host)
        self.assertRegex(str(error), "aborted.*fire drill")
        self.assertIsInstance(error.event, Abort)
        self.assertRegex(error.event.reason, "operator.*fire drill")
        self.assertFalse(host.finished)

    def test_abort_before_world_formation(self) -> None:
        host = self.connect(ClockedController(window(min_rank_start=9)))
        self.pump()
        self.pump(600)
        self.assertRegex(str(self.ended(host)), "leaving the run: quorum")
        self.failureResultOf(host.when_formed(), HostEndedError)
        self.successResultOf(host.when_accepted())

    def test_lost_connection_error_names_the_stage(self) -> None:
        for settings, step in ((window(min_rank_start=9), "world formed"), (window(), "ranks exited")):
            with self.subTest(step):
                host = self.connect(ClockedController(settings), train_secs=None)
                self.pump()
                self.pump(300)
                self.wire.near.lose(ConnectionLost())
                self.assertRegex(str(self.ended(host)), f"gpu-a .*{step}.*lost")

    def test_wrong_token_error_has_a_hint(self) -> None:
        host = self.connect(ClockedController(token=TOKEN))
        self.pump()
        self.assertRegex(str(self.ended(host)), "gpu-a .*accepted.*closed.*token")

    def test_unexpected_messages_fail_the_host(self) -> None:
        accept, world, abort = Accept((0, 1), None, 600), WorldFormed("7b7d", None), Abort("over")
        table: tuple[tuple[tuple[JoinMessage, ...], str], ...] = (
            ((world, accept), "unexpected WorldFormed.*accepted"),
            ((accept, HELLO), "unexpected Hello.*formed"),
            ((accept, world), "world_size is missing"),
            ((accept, abort, world), "leaving the run: over"),
            ((accept, accept), "not a controller.*Accept"),
        )
        for messages, text in table:
            with self.subTest(text):
                host = self.connect(ClockedController(token=TOKEN), token=TOKEN)
                for message in messages:
                    host.dataReceived(encode_join(TOKEN, 4, message))
                self.fixture.clock.advance(0)
                self.assertRegex(str(self.ended(host)), text)
                self.assertIsNone(host.world)


class EndpointTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.reactor = ManualReactor()
        self.endpoint = TCP4ClientEndpoint(self.reactor, "10.0.0.100", 29500)

    def test_join_fires_with_the_host_once_accepted(self) -> None:
        host = SimulatedHost(self.reactor, HELLO, token=TOKEN)
        joined = host.join(self.endpoint)
        transport = self.reactor.take()
        self.addCleanup(transport.handle.close)
        self.assertEqual(transport.value(), host.talk.hello(HELLO))
        self.assertNoResult(joined)
        host.dataReceived(encode_join(TOKEN, 4, Accept((0, 1), None, 600)))
        self.assertIs(self.successResultOf(joined), host)

    def test_join_fails_on_refused_connection_or_rejection(self) -> None:
        refused = SimulatedHost(self.reactor, HELLO).join(self.endpoint)
        self.reactor.refuse(ConnectionRefusedError())
        self.failureResultOf(refused, ConnectionRefusedError)
        host = SimulatedHost(self.reactor, HELLO, token=TOKEN)
        joined = host.join(self.endpoint)
        transport = self.reactor.take()
        self.addCleanup(transport.handle.close)
        host.dataReceived(encode_join(TOKEN, 4, Reject("window-closed: late")))
        error = self.failureResultOf(joined, HostEndedError).value
        self.assertEqual(error.event, Reject("window-closed: late"))

    def test_host_can_be_built_by_a_factory(self) -> None:
        connected: Deferred[Any] = self.endpoint.connect(
            Factory.forProtocol(partial(SimulatedHost, self.reactor, HELLO))
        )
        transport = self.reactor.take()
        self.addCleanup(transport.handle.close)
        self.assertEqual(transport.value(), self.successResultOf(connected).talk.hello(HELLO))
