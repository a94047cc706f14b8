"""Backend ordering and failure logging."""

from __future__ import annotations

from twisted.internet.task import Clock

from flodl_tw.forwarding.backends import BackendPool
from flodl_tw.limits import SKIP_SECS
from flodl_tw.logs.rate_limit import SUMMARY_INTERVAL_SECS
from tests.support.in_memory import InMemoryTestCase


class BackendTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.clock = Clock()
        self.backends = BackendPool(self.clock, "data", ["tcp:10.0.0.1:1", "tcp:b:2"])

    def tried(self) -> list[str]:
        return [backend.text for backend in self.backends.list_candidates()]

    def test_backends_are_tried_in_order(self) -> None:
        self.assertEqual(self.tried(), ["tcp:10.0.0.1:1", "tcp:b:2"])

    def test_failed_backend_is_temporarily_tried_last(self) -> None:
        self.backends.record_failure(self.backends.list_candidates()[0], "refused")
        self.assertEqual(self.tried(), ["tcp:b:2", "tcp:10.0.0.1:1"])
        self.clock.advance(SKIP_SECS - 1)
        self.assertEqual(self.tried(), ["tcp:b:2", "tcp:10.0.0.1:1"])
        self.clock.advance(1)
        self.assertEqual(self.tried(), ["tcp:10.0.0.1:1", "tcp:b:2"])

    def test_all_backends_are_tried_if_all_failed(self) -> None:
        for backend in self.backends.list_candidates():
            self.backends.record_failure(backend, "refused")
        self.assertEqual(self.tried(), ["tcp:10.0.0.1:1", "tcp:b:2"])

    def test_failure_log_is_rate_limited_per_backend(self) -> None:
        first, second = self.backends.list_candidates()
        for backend in (first, first, second):
            self.backends.record_failure(backend, "Connection refused")
        self.assertEqual(len(self.lines()), 2)
        self.line("data backend tcp:b:2", "Connection refused", "1 connection reset")
        self.clock.advance(SUMMARY_INTERVAL_SECS)
        self.clear_log()
        self.backends.record_failure(first, "Connection refused")
        self.line("tcp:10.0.0.1:1", "2 connections reset")

    def test_failover_and_recovery_are_logged(self) -> None:
        first, second = self.backends.list_candidates()
        self.backends.record_failure(first, "Connection refused")
        self.line("tcp:10.0.0.1:1", "1 connection", "other backends")
        self.assertEqual(self.backends.unreachable(), ["tcp:10.0.0.1:1: Connection refused"])
        self.clear_log()
        for backend in (second, first, first):
            self.backends.record_success(backend)
        self.line("tcp:10.0.0.1:1", "reachable again")
        self.assertEqual((self.backends.unreachable(), self.tried()[0]), ([], "tcp:10.0.0.1:1"))
        # The rate limit suppresses this failure, so the recovery is not logged either.
        self.clear_log()
        self.backends.record_failure(first, "Connection refused")
        self.backends.record_success(first)
        self.assertEqual(self.lines(), [])

    def test_only_unscoped_ip_literals_have_socket_address(self) -> None:
        for text, address in (
            ("tcp:10.0.0.1:1", ("10.0.0.1", 1)),
            ("tcp:[::1]:1", ("::1", 1)),
            ("tcp:[fe80::1%lo]:1", None),
            ("tcp:localhost:1", None),
            ("unix:/backend", None),
        ):
            with self.subTest(text):
                (backend,) = BackendPool(self.clock, "data", [text]).list_candidates()
                self.assertEqual(backend.address, address)
