"""The work for a store request or a disconnect does not depend on the world's size."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from flodl_tw.channels.store import CHUNK_BYTES
from flodl_tw.core.store.wire import Opcode, StoreLimits
from tests.unit.channels.store_channel import StoreTestCase
from tests.unit.core.store.queries import many, q

STORE_PACKAGES = ("flodl_tw.channels.store", "flodl_tw.core.store.", "flodl_tw.mux.", "flodl_tw.net.")


@contextmanager
def count_lines(counts: dict[str, int], step: str) -> Iterator[None]:
    """Count the lines that run on the store's path. Counting calls would miss loops and comprehensions."""
    counts[step] = 0

    def trace(frame: FrameType, event: str, arg: object) -> Any:
        counts[step] += event == "line"
        return trace if frame.f_globals.get("__name__", "").startswith(STORE_PACKAGES) else None

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(previous)


class TestScale(StoreTestCase):
    def count_job(self, hosts: int) -> dict[str, int]:
        """Return the lines that each step of a job takes, with one rank per host."""
        addresses = [f"10.0.0.{1 + number}" for number in range(hosts)]
        harness, counts = self.create_harness(*addresses, limits=StoreLimits()), dict[str, int]()
        with count_lines(counts, "refusal"):
            for _ in addresses:
                self.client(harness, "10.0.1.1")
        with count_lines(counts, "connect"):
            ranks = [self.client(harness, address) for address in addresses]
        ranks[0].send(q(Opcode.SET, b"/long", bytes(2 * CHUNK_BYTES)))
        steps = {
            "add": q(Opcode.ADD, b"init/", 1),
            "wait": many(Opcode.WAIT, b"/id"),
            "set": q(Opcode.SET, b"/id", b"1"),
            "get": q(Opcode.GET, b"/id"),
            "check": many(Opcode.CHECK, b"/dump"),
            "barrier": q(Opcode.BARRIER, b"/barrier", hosts),
            "wait for a queue": many(Opcode.WAIT, b"/queue"),
            "push": q(Opcode.QUEUE_PUSH, b"/queue", b"1"),
            "cancel": many(Opcode.WAIT, b"/never") + q(Opcode.CANCEL_WAIT),
            "wait forever": many(Opcode.WAIT, b"/never"),
            "long get": q(Opcode.GET, b"/long"),
        }
        for step, query in steps.items():
            with count_lines(counts, step):
                for rank in ranks:
                    rank.send(query)
        with count_lines(counts, "disconnect"):
            for rank in ranks:
                rank.reset()
        self.assertEqual(self.view(harness)["connected"], 0)
        return counts

    def test_work_per_rank_does_not_depend_on_the_world(self) -> None:
        small, large = self.count_job(8), self.count_job(48)
        for step in small:
            self.assertTrue(0 < large[step] / 48 <= 1.1 * small[step] / 8, (step, small[step], large[step]))
