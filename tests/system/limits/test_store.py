"""Slow clients of the store neither fill the controller's memory nor delay its shutdown."""

from __future__ import annotations

import signal
import time

from flodl_tw.core.store.wire import Opcode
from flodl_tw.limits import SHUTDOWN_SECS
from tests.loopback.process import (
    SLACK_SECS,
    WAIT,
    is_closed_by_peer,
    until,
)
from tests.support.running_store import VALUE, StoreTestCase
from tests.support.store_client import MIB, PING, PONG
from tests.unit.core.store.queries import i64, many, q, text


class SlowReaderTests(StoreTestCase):
    def test_slow_client_is_paused_without_data_loss_or_blocking_others(self) -> None:
        controller = self.start_world()
        other = self.client(controller)
        other.socket.sendall(q(Opcode.SET, b"/big", VALUE))
        self.assertEqual(other.query(PING, 4), PONG)
        before = controller.resident_kib()
        slow = self.client(controller, 8192)
        requests = 40
        slow.socket.sendall(q(Opcode.GET, b"/big") * requests)
        # Keep sending until the controller stops reading.
        slow.socket.settimeout(0.5)
        pings = 0
        block = PING * 4096
        left = memoryview(b"")
        with self.assertRaises(TimeoutError):
            while True:
                left = memoryview(block)
                while left:
                    left = left[slow.socket.send(left) :]
                pings += 4096
                self.assertLess(pings * len(PING), 64 * MIB)
        for _ in range(100):
            self.assertEqual(other.query(PING, 4), PONG)
        self.assertLess(controller.resident_kib() - before, 48 * 1024)
        slow.socket.settimeout(WAIT)
        for _ in range(requests):
            self.assertEqual(slow.read(8 + len(VALUE)), text(VALUE))
        self.assertEqual(slow.read(pings * 4), PONG * pings)
        slow.socket.sendall(left)
        rest = (len(block) // len(PING)) * 4
        self.assertEqual(slow.read(rest), PONG * (rest // 4))
        self.assertEqual(slow.query(q(Opcode.GETNUMKEYS), 8), i64(1))


class LifecycleTests(StoreTestCase):
    def test_waiting_and_slow_clients_do_not_block_shutdown(self) -> None:
        controller = self.start_world()
        waiting = self.client(controller)
        waiting.socket.sendall(many(Opcode.WAIT, b"/k"))
        slow = self.client(controller, 8192)
        slow.socket.sendall(q(Opcode.SET, b"/big", VALUE) + q(Opcode.GET, b"/big") * 5)
        until(lambda: self.store_status(controller)["keys"] == 1, "a key")
        started = time.monotonic()
        self.assertEqual(controller.stop(signal.SIGTERM), -signal.SIGTERM)
        self.assertLess(time.monotonic() - started, SHUTDOWN_SECS + SLACK_SECS)
        self.assertTrue(is_closed_by_peer(waiting.socket))
