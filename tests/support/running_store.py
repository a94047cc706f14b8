"""A real controller with a formed world, and clients of its store."""

from __future__ import annotations

import json
from typing import Any

from flodl_tw.core.wire.messages import WorldFormed
from tests.loopback.process import (
    NO_TIMEOUT_SCALE,
    Client,
    ProcessTestCase,
    Twistd,
    body_of,
)
from tests.support.store_client import MIB, BlockingClient

VALUE = bytes(range(256)) * (8 * MIB // 256)
"""A value of the maximum size."""


class StoreTestCase(ProcessTestCase):
    def start_world(self, *options: str, fresh: bool = False) -> Twistd:
        controller = self.start(
            "--target-ranks", "1", "--after-run", "hold", *options, scale=NO_TIMEOUT_SCALE, fresh=fresh
        )
        self.host = self.form_world(controller)
        return controller

    def form_world(self, controller: Twistd) -> Client:
        host = self.admit_host(controller, "gpu-a")
        self.assertIsInstance(host.next(), WorldFormed)
        return host

    def client(self, controller: Twistd, buffer: int | None = None) -> BlockingClient:
        client = BlockingClient(controller.port, buffer)
        self.addCleanup(client.close)
        return client

    def store_status(self, controller: Twistd) -> dict[str, Any]:
        store_status: dict[str, Any] = json.loads(body_of(controller.http(b"GET /store.json HTTP/1.0\r\n\r\n")))[
            "store"
        ]
        return store_status
