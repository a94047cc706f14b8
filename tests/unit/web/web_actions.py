"""Base classes for tests of the operator's HTTP actions."""

from __future__ import annotations

import json
from typing import Any

from flodl_tw.testing import ClockedController
from tests.support.in_memory import TOKEN, InMemoryTestCase, window

REMOTE = "10.0.0.50"
LOOPBACK = "127.0.0.1"
WRONG_TOKEN = "ff" * 16
BODY = b'{"reason":"wrong data set"}'


class ActionTestCase(InMemoryTestCase):
    def send(self, harness: ClockedController, request: bytes, peer: str = LOOPBACK) -> tuple[int, dict[str, Any]]:
        head, _, body = harness.http(request, peer).partition(b"\r\n\r\n")
        self.assertEqual(self.flushLoggedErrors(), [])
        return int(head.split()[1]), json.loads(body)


def post(body: bytes = BODY, host: str = "localhost:29500", token: str | None = None, **headers: str) -> bytes:
    """Build a request. Underscores in header names become hyphens."""
    target = "/abort" if token is None else f"/abort?token={token}"
    lines = [f"POST {target} HTTP/1.1", f"Host: {host}", f"Content-Length: {len(body)}"]
    lines += [f"{name.replace('_', '-')}: {value}" for name, value in headers.items()]
    return "\r\n".join([*lines, "", ""]).encode("latin-1") + body


class AbortTestCase(ActionTestCase):
    def create_harness(self, *, hosts: int = 2, target: int | None = None, **options: Any) -> ClockedController:
        settings = window(target_ranks=target, min_rank_start=target or 1)
        harness = ClockedController(settings, token=TOKEN, **options)
        self.hosts = [harness.dial(f"10.0.0.{number + 1}", token=TOKEN) for number in range(hosts)]
        for number, conn in enumerate(self.hosts):
            conn.join(host=f"h{number}")
        harness.turn()
        for conn in self.hosts:
            conn.messages()
        self.clear_log()
        return harness
