"""Accepting pauses while the descriptors are used up, and resumes."""

from __future__ import annotations

from twisted.internet.interfaces import IListeningPort
from twisted.internet.task import Clock
from twisted.logger import LogLevel
from zope.interface import implementer

from flodl_tw.core.addresses import classify
from flodl_tw.limits import FULL_GRACE, SPARE_DESCRIPTORS
from flodl_tw.mux.capacity import Capacity
from flodl_tw.testing import FakePort
from tests.support.in_memory import InMemoryTestCase


@implementer(IListeningPort)
class OtherPort:
    """A listening port that cannot pause."""

    def getHost(self) -> None:
        """Return no address."""


class CapacityTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.clock = Clock()
        self.capacity = Capacity(self.clock, 3, accepts=30)
        self.port = FakePort()
        self.capacity.attach_port(self.port)

    def opened(self, count: int) -> None:
        for _ in range(count):
            self.capacity.record_open()

    def closed(self, count: int) -> None:
        for _ in range(count):
            self.capacity.record_close()

    def test_accepting_pauses_at_limit_and_resumes_below_it(self) -> None:
        self.opened(2)
        self.assertEqual(self.port.asked, [])
        self.opened(3)
        self.assertEqual(self.port.asked, ["stop"])
        self.line("3 connections", "LimitNOFILE", level=LogLevel.warn)
        self.closed(2)
        self.assertEqual(self.port.asked, ["stop"])
        self.closed(1)
        self.assertEqual(self.port.asked, ["stop", "start"])
        self.opened(1)
        self.assertEqual(self.port.asked, ["stop", "start", "stop"])

    def test_eviction_is_requested_after_grace(self) -> None:
        requests: list[int] = []
        self.capacity.attach_port(self.port, requests.append)
        self.opened(5)
        self.clock.advance(FULL_GRACE / 2)
        self.assertEqual(requests, [])
        self.clock.advance(FULL_GRACE / 2)
        self.assertEqual(requests, [32], "the excess of 2, plus an accept batch")
        self.closed(3)
        self.opened(1)
        self.closed(1)
        self.clock.advance(FULL_GRACE)
        self.assertEqual(requests, [32], "there is room already")

    def test_warning_is_rate_limited(self) -> None:
        self.opened(2)
        for _ in range(50):
            self.opened(1)
            self.closed(1)
        self.assertEqual(len(self.lines()), 1)
        self.clock.advance(60)
        self.opened(1)
        self.assertEqual(len(self.lines()), 2)

    def test_batch_of_accepts_does_not_outgrow_the_spare_descriptors(self) -> None:
        self.assertEqual(self.port.numberAccepts, 30)
        # Twisted increases the batch size after each full batch.
        self.port.numberAccepts = 60
        self.opened(1)
        self.assertEqual(self.port.numberAccepts, 30)

    def test_port_that_is_being_closed_does_not_start_accepting_again(self) -> None:
        self.opened(3)
        self.capacity.detach_port()
        self.closed(3)
        self.assertEqual(self.port.asked, ["stop"])

    def test_port_that_cannot_pause_is_not_throttled(self) -> None:
        capacity = Capacity(self.clock, 1)
        capacity.attach_port(OtherPort())  # type: ignore[arg-type]
        capacity.record_open()
        self.assertEqual(self.lines(), [])

    def test_spare_descriptors_are_kept(self) -> None:
        for descriptors, limit in ((20_000, 20_000 - SPARE_DESCRIPTORS), (300, 150), (64, 32)):
            self.assertEqual(Capacity.from_descriptor_limit(self.clock, descriptors).max_connections, limit)


class ReservationTests(InMemoryTestCase):
    def test_share_that_ranks_cannot_use_is_rounded_down(self) -> None:
        capacity = Capacity(Clock(), 10)
        address = classify("127.0.0.1")
        self.assertIsNone(capacity.reserve("first", address, "data", 8))
        self.assertIsNotNone(capacity.reserve("second", address, "data", 1))

    def test_release_frees_only_one_connection_of_an_address(self) -> None:
        capacity = Capacity(Clock(), 32)
        address = classify("10.0.0.1")
        for connection in range(capacity.max_per_address):
            self.assertIsNone(capacity.reserve(connection, address, "data", 1))
        capacity.release(0)
        self.assertIsNone(capacity.reserve("replacement", address, "data", 1))
        self.assertIsNotNone(capacity.reserve("excess", address, "data", 1))
