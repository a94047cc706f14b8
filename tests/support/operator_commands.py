"""Base classes and HTTP doubles for tests of the operator's commands."""

from __future__ import annotations

import json
from typing import Any

from treq.testing import StubTreq
from twisted.internet import error
from twisted.internet.defer import Deferred, fail
from twisted.internet.task import Clock
from twisted.web.resource import Resource

from flodl_tw.cli import operator
from flodl_tw.cli.client import ControllerClient
from flodl_tw.testing import ClockedController
from flodl_tw.web.access import AccessPolicy, AccessSettings
from flodl_tw.web.notifier import EventNotifier
from flodl_tw.web.resource import StatusResource
from tests.support.in_memory import MANUAL, InMemoryTestCase, window

LOOPBACK = ("127.0.0.1", 29500)
REFUSED = "cannot reach 127.0.0.1:29500: connection refused"
NOT_A_CONTROLLER = "127.0.0.1:29500 is not a controller: "


class Canned(Resource):
    """A resource that records requests and returns a fixed response."""

    isLeaf = True  # noqa: N815  Twisted's name

    def __init__(self, code: int = 200, body: bytes = b"{}") -> None:
        super().__init__()
        self.code = code
        self.body = body
        self.requests: list[tuple[bytes, bytes, bytes]] = []

    def render(self, request: Any) -> bytes:
        self.requests.append((request.method, request.uri, request.content.read()))
        request.setResponseCode(self.code)
        return self.body


class Pages(Resource):
    """A resource that serves fixed bodies by path and records requests."""

    isLeaf = True  # noqa: N815  Twisted's name

    def __init__(self, bodies: dict[bytes, bytes]) -> None:
        super().__init__()
        self.bodies = bodies
        self.requests: list[bytes] = []

    def render(self, request: Any) -> bytes:
        self.requests.append(request.path)
        body = self.bodies.get(request.path)
        request.setResponseCode(404 if body is None else 200)
        return body or b"{}"


class FailingAgent:
    def request(self, *request: Any) -> Deferred[Any]:
        return fail(error.ConnectionRefusedError(111))


class OutputTestCase(InMemoryTestCase):
    def assert_lines(self, lines: list[str], *patterns: str) -> None:
        self.assertEqual(len(lines), len(patterns), lines)
        for line, pattern in zip(lines, patterns, strict=True):
            self.assertRegex(line, pattern)


class OperatorTestCase(OutputTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.output: list[str] = []

    def assert_line(self, *fragments: str) -> None:
        (line,) = self.output
        for fragment in fragments:
            self.assertIn(fragment, line)

    def client(self, http: Any, *controller: Any) -> ControllerClient:
        return ControllerClient(http, Clock(), *(controller or LOOPBACK))

    def command(self, client: ControllerClient, operation: operator.ClientOperation) -> int:
        coroutine = operator.call_and_report(client, operation, self.output.append, self.output.append)
        status: int = self.successResultOf(Deferred.fromCoroutine(coroutine))
        return status

    def create_server(self, **options: Any) -> ClockedController:
        """Create a controller with manual start and a quorum of two."""
        options = {"settings": window(start_mode=MANUAL, min_rank_start=2), **options}
        return ClockedController(options.pop("settings"), **options)

    def http(self, server: ClockedController) -> Any:
        notifier = EventNotifier(server.clock, server.controller.journal)
        access = AccessPolicy(server.controller, AccessSettings())
        return StubTreq(StatusResource(server.controller, server.front, notifier, access).app.resource())

    def canned(self, code: int, body: object) -> Any:
        return StubTreq(Canned(code, body if isinstance(body, bytes) else json.dumps(body).encode()))
