"""The plugin's service on the real reactor, where hosts, operators and ranks all use one port. Read this file first.

These tests use pytest-twisted's fixtures, so trial runs them through pytest, as one test.
"""

from __future__ import annotations

import subprocess
import sys
import unittest
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_twisted
from treq.client import HTTPClient
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint, TCP4ServerEndpoint, connectProtocol
from twisted.internet.protocol import Factory
from twisted.protocols.basic import LineOnlyReceiver
from twisted.web.client import Agent

from flodl_tw import ControllerServer
from flodl_tw.core.wire.framing import CONTROL_MAGIC, DATA_MAGIC, RENDEZVOUS_MAGIC
from flodl_tw.testing import HostEndedError, SimulatedHost, make_hello
from tests.support.plugin import expect_clean_reactor, make_service, time_limited
from tests.support.repository import ROOT

CHANNELS = {"rendezvous": RENDEZVOUS_MAGIC, "data": DATA_MAGIC, "control": CONTROL_MAGIC}


@pytest_twisted.async_yield_fixture()
async def controller(reactor: Any, backend_options: list[str], tmp_path: Path) -> AsyncIterator[RunningController]:
    """Start the service as twistd would, and stop it after the test."""
    service = make_service(
        "--interface=127.0.0.1",
        "--port=0",
        f"--port-file={tmp_path}/port",
        "--start=manual",
        "--min-rank-start=3",
        "--after-run=hold",  # The default stops the reactor.
        *backend_options,
    )
    [server] = [part for part in service if isinstance(part, ControllerServer)]
    service.startService()
    await server.when_listening()
    yield RunningController(reactor, server)
    await service.stopService()


@pytest_twisted.ensureDeferred
@time_limited
async def test_hosts_get_contiguous_ranks(controller: RunningController) -> None:
    first = await controller.join("node-a", devices=2)
    second = await controller.join("node-b", devices=3)
    assert first.ranks == (0, 1)
    assert second.ranks == (2, 3, 4)


@pytest_twisted.ensureDeferred
@time_limited
async def test_duplicate_host_is_refused(controller: RunningController) -> None:
    await controller.join("node-a", devices=2)
    with pytest.raises(HostEndedError, match=r"node-a was refused: .*already"):
        await controller.join("node-a", devices=2)
    other = await controller.join("node-b", devices=1)
    assert other.ranks == (2,)


@pytest_twisted.ensureDeferred
@time_limited
async def test_state_follows_a_run_that_the_operator_starts(controller: RunningController) -> None:
    first = await controller.join("node-a", devices=2)
    assert await controller.get_phase() == "waiting"
    assert await controller.post("/start") == 409

    second = await controller.join("node-b", devices=1)
    assert await controller.get_phase() == "staging"
    assert await controller.post("/start") == 200

    for host in (first, second):
        world = await host.when_formed()
        assert world.world_size == 3
    assert await controller.get_phase() == "training"

    first.finish()
    second.finish()
    await controller.server.when_over()
    assert await controller.get_phase() == "done"


@pytest.mark.parametrize("channel", CHANNELS)
@pytest_twisted.ensureDeferred
@time_limited
async def test_channel_is_forwarded_to_its_backend(controller: RunningController, channel: str) -> None:
    message = CHANNELS[channel] + b"hello"
    rank = await connectProtocol(controller.endpoint, Rank())
    rank.sendLine(message)
    assert await rank.reply == channel.encode() + b" received " + message


class TrialTests(unittest.TestCase):
    __test__ = False  # Only pytest reads this.

    def test_this_file_passes_under_pytest(self) -> None:
        result = subprocess.run([sys.executable, "-m", "pytest", __file__], cwd=ROOT, capture_output=True, text=True)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)


class RunningController:
    """Connects to the controller's port as a host or as an operator."""

    def __init__(self, reactor: Any, server: ControllerServer) -> None:
        self.server = server
        self.endpoint = TCP4ClientEndpoint(reactor, "127.0.0.1", server.port)
        self._reactor = reactor
        self._url = f"http://127.0.0.1:{server.port}"
        # treq's global connection pool would outlive the test.
        self._http = HTTPClient(Agent.usingEndpointFactory(reactor, self))

    def endpointForURI(self, uri: object) -> TCP4ClientEndpoint:  # noqa: N802  Twisted's name
        """Spare the HTTP agent a name lookup, which would leave a thread behind."""
        return self.endpoint

    async def join(self, name: str, devices: int) -> SimulatedHost:
        host = SimulatedHost(self._reactor, make_hello(name, devices), train_secs=None)
        return await host.join(self.endpoint)

    async def get_phase(self) -> str:
        response = await self._http.get(f"{self._url}/state.json")
        state = await response.json()
        return state["phase"]

    async def post(self, path: str) -> int:
        response = await self._http.post(self._url + path)
        await response.content()
        return response.code


class Rank(LineOnlyReceiver):
    def __init__(self) -> None:
        self.reply: Deferred[bytes] = Deferred()

    def lineReceived(self, line: bytes) -> None:
        self.transport.loseConnection()
        self.reply.callback(line)


class Backend(LineOnlyReceiver):
    def lineReceived(self, line: bytes) -> None:
        self.sendLine(self.factory.channel.encode() + b" received " + line)


@pytest_twisted.async_yield_fixture()
async def backend_options(reactor: Any) -> AsyncIterator[list[str]]:
    """Start a backend for each channel, and yield the options that forward to them."""
    ports = {}
    for channel in CHANNELS:
        factory = Factory.forProtocol(Backend)
        factory.channel = channel
        ports[channel] = await TCP4ServerEndpoint(reactor, 0, interface="127.0.0.1").listen(factory)
    yield [f"--{channel}=tcp:127.0.0.1:{port.getHost().port}" for channel, port in ports.items()]
    for port in ports.values():
        await port.stopListening()


@pytest_twisted.async_yield_fixture()
async def reactor() -> AsyncIterator[Any]:
    """Yield the global reactor, and check that the test leaves nothing in it."""
    from twisted.internet import reactor

    async with expect_clean_reactor(reactor):
        yield reactor
