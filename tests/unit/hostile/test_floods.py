"""Floods use bounded memory and log space, and do not slow down later joins."""

from __future__ import annotations

import gc
import sys
import tracemalloc
from collections.abc import Callable
from typing import Any

from flodl_tw.core.wire.framing import JOIN_MAGIC
from flodl_tw.core.wire.messages import Accept, Reject
from flodl_tw.testing import ClockedController, make_hello
from tests import SCALE
from tests.support.in_memory import TOKEN, InMemoryTestCase, window

COUNT = 600 * SCALE
MAX_GROWTH_BYTES = 1 << 20
"""Maximum memory growth between the first flood and the second."""
MAX_LINES = 1100
"""Log budget for both floods: one line for each of the first 1,000 addresses, and a few summaries."""
WRONG_TOKEN = bytes(16)[:-1] + b"\1"


def count_calls(body: Callable[[], object]) -> int:
    """Count function calls, a measure of cost that does not depend on machine load."""
    count = 0

    def note(frame: object, event: str, argument: object) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        body()
    finally:
        sys.setprofile(before)
    return count


def address(number: int) -> str:
    """Return one of 65,536 simulated peer addresses."""
    return f"203.0.{number >> 8 & 255}.{number & 255}"


class FloodTests(InMemoryTestCase):
    """Each flood runs twice. The first fills bounded caches, so growth during the second is a leak."""

    def setUp(self) -> None:
        super().setUp()
        self.fixture = ClockedController(window(target_ranks=1 << 20, max_rejects=0), token=TOKEN)

    def join(self) -> None:
        """Join and disconnect a valid host."""
        client = self.fixture.dial("10.0.0.1", token=TOKEN, proves=True)
        self.assertIsInstance(client.join(host="honest"), Accept)
        self.fixture.turn()
        client.hang_up()
        self.fixture.turn()

    def assert_bounded(self, flood: Callable[[int], Any], count: int = COUNT) -> None:
        self.join()
        baseline = count_calls(self.join)
        kept, lines = [], 0
        self.addCleanup(tracemalloc.stop)
        for start in (0, count):
            # Tracing is slow. Only large floods need it in the first pass, to credit evicted cache entries.
            if start or SCALE > 1:
                tracemalloc.start()
            self.clear_log()
            for number in range(start, start + count):
                flood(number)
                if number % 64 == 0:
                    self.fixture.turn()
            self.fixture.turn()
            # Let the controller abort clients that do not read.
            self.fixture.clock.advance(5)
            self.fixture.turn()
            lines += len(self.lines())
            self.clear_log()
            gc.collect()
            kept.append(tracemalloc.get_traced_memory()[0])
        self.assertLess(lines, MAX_LINES)
        self.assertLess(kept[1] - kept[0], MAX_GROWTH_BYTES)
        self.assertEqual((len(self.fixture.front), len(self.fixture.front.pending)), (0, 0))
        self.assertLess(count_calls(self.join), 1.2 * baseline)
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_connections_closed_before_the_handshake(self) -> None:
        def flood(number: int) -> None:
            client = self.fixture.dial(address(number))
            client.send((JOIN_MAGIC if number % 2 else b"GET ")[: number % 5])
            client.hang_up()

        self.assert_bounded(flood)

    def test_wrong_tokens(self) -> None:
        def flood(number: int) -> None:
            client = self.fixture.dial(address(number), token=WRONG_TOKEN, proves=bool(number % 2))
            client.send(client.talk.hello(make_hello(f"host-{number}")))

        self.assert_bounded(flood)

    def test_rejected_hosts_that_never_read(self) -> None:
        def flood(number: int) -> None:
            client = self.fixture.dial(address(number), token=TOKEN, reads=False)
            self.assertIsInstance(client.join(host=f"host-{number}", devices=0), Reject)

        self.assert_bounded(flood)

    def test_flapping_host(self) -> None:
        def flood(number: int) -> None:
            client = self.fixture.dial("10.0.0.9", token=TOKEN, proves=True)
            self.assertIsInstance(client.join(host="flaps"), Accept)
            client.hang_up()

        self.assert_bounded(flood)

    def test_requests_with_wrong_tokens(self) -> None:
        def flood(number: int) -> None:
            request = f"POST /start?token={number:032x} HTTP/1.1\r\nHost: 10.0.0.1\r\n\r\n"
            self.assertEqual(self.fixture.http(request.encode(), address(number % 97)).split()[1], b"403")

        self.assert_bounded(flood, COUNT // 5)
