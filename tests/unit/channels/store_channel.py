"""An in-memory store channel."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

from twisted.logger import LogLevel

from flodl_tw.core.run.settings import AfterRun, RunSettings
from flodl_tw.core.store.wire import StoreLimits
from flodl_tw.testing import ClockedController, FakeDial
from tests.support.in_memory import InMemoryTestCase, window
from tests.unit.core.store.queries import HELLO

PING = b"\x0d\1\2\3\4"
PONG = b"\1\2\3\4"
MIB = 1 << 20
SMALL = StoreLimits(total_bytes=MIB, total_keys=100)


def store_settings(limits: StoreLimits | None = SMALL, **fields: Any) -> RunSettings:
    return replace(window(**fields), store=limits)


class StoreTestCase(InMemoryTestCase):
    """A world of two hosts, at 10.0.0.1 and 10.0.0.2."""

    def create_harness(
        self, *addresses: str, limits: StoreLimits | None = SMALL, after_run: AfterRun = AfterRun.HOLD, **fields: Any
    ) -> ClockedController:
        addresses = addresses or ("10.0.0.1", "10.0.0.2")
        harness = ClockedController(store_settings(limits, target_ranks=len(addresses), **fields), after_run=after_run)
        self.links = self.world(harness, *addresses)
        return harness

    def world(self, harness: ClockedController, *addresses: str) -> list[FakeDial]:
        """Form a world with one host per address and return their connections."""
        links = [harness.dial(address) for address in addresses]
        for number, link in enumerate(links):
            link.join(host=f"h{number}")
        harness.turn()
        for link in links:
            link.messages()
        self.assertEqual(harness.state()["phase"], "training")
        self.clear_log()
        return links

    def client(self, harness: ClockedController, address: str = "10.0.0.1", data: bytes = b"") -> FakeDial:
        conn = harness.dial(address, port=5000)
        conn.send(HELLO + data)
        return conn

    def waiting(self, harness: ClockedController) -> list[Any]:
        return self.view(harness)["waiting"]

    def view(self, harness: ClockedController) -> dict[str, Any]:
        response = harness.http(b"GET /store.json HTTP/1.1\r\nHost: localhost\r\n\r\n")
        view: dict[str, Any] = json.loads(response.partition(b"\r\n\r\n")[2])["store"]
        return view

    def assert_refused(self, harness: ClockedController, address: str, *reason: str) -> None:
        self.clear_log()
        before = harness.ends()["store-refused"]
        client = self.client(harness, address, PING)
        self.assertTrue(client.transport.aborted, address)
        self.assertEqual(client.received(), b"")
        harness.turn()
        self.assertTrue(client.closed)
        self.line("dropped", address, "on the store channel", *reason, level=LogLevel.info)
        self.assertEqual(harness.ends()["store-refused"], before + 1)

    def assert_admitted(self, harness: ClockedController, address: str) -> None:
        client = self.client(harness, address, PING)
        self.assertEqual(client.received(), PONG, address)
        self.assertFalse(client.closed)
        client.reset()
