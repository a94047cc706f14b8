"""Runs the manual's recipes for an embedded controller, on the real reactor."""

import inspect
import re
import socket
from contextlib import asynccontextmanager

from twisted.internet.defer import Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint, TCP4ServerEndpoint
from twisted.internet.error import CannotListenError

from flodl_tw import ControllerServer, ControllerSettings, Phase
from flodl_tw.testing import SimulatedHost, make_hello
from tests.support.repository import ROOT
from tests.support.waiting import ReactorTestCase, waits

MAX_RESULTS = 10


class RecipeTests(ReactorTestCase):
    def setUp(self):
        from twisted.internet import reactor

        self.reactor = reactor
        self.results = []

    @asynccontextmanager
    async def run_server(self, options, port=0):
        settings = ControllerSettings.from_options({"target-ranks": 1, **options})
        endpoint = TCP4ServerEndpoint(self.reactor, port, interface="127.0.0.1")
        server = ControllerServer(self.reactor, settings, endpoint)
        server.startService()
        try:
            yield server
        finally:
            await server.stopService()

    async def find_endpoint(self, server):
        await server.when_listening()
        return TCP4ClientEndpoint(self.reactor, "127.0.0.1", server.port)

    async def train(self, server, code=0):
        over = server.when_over()
        host = SimulatedHost(self.reactor, make_hello("gpu-a"), train_secs=0, code=code)
        await host.join(await self.find_endpoint(server))
        await host.when_ended()
        await over

    def record_results(self, server):
        """Start the guide's loop, which prints to ``self.results``. If it spins, it fails instead of hanging."""

        def record(phase):
            self.results.append(phase)
            self.assertLess(len(self.results), MAX_RESULTS)

        page = (ROOT / "docs/embedding.md").read_text()
        (source,) = re.findall(r"(?s)```python\n(async def record_results.*?)```", page)
        names = {"print": record}
        exec(source, names)
        return Deferred.fromCoroutine(names["record_results"](server))

    @waits
    async def test_loop_records_each_run_and_ends_with_the_server(self):
        async with self.run_server({"after-run": "rearm"}) as server:
            loop = self.record_results(server)
            for code in (0, 0, 1):
                await self.train(server, code)
            self.assertEqual(self.results, ["done", "done", "failed"])

        await loop
        # Stopping the server fails the run that was waiting for hosts.
        self.assertEqual(self.results[3:], ["failed"])

    @waits
    async def test_loop_ends_after_the_only_run(self):
        async with self.run_server({}) as server:
            loop = self.record_results(server)
            await self.train(server)
            await loop
        self.assertEqual(self.results, ["done"])

    @waits
    async def test_loop_fails_if_the_port_is_taken(self):
        with socket.create_server(("127.0.0.1", 0)) as taken:
            async with self.run_server({"after-run": "rearm"}, taken.getsockname()[1]) as server:
                with self.assertRaises(CannotListenError):
                    await self.record_results(server)
        self.assertEqual(self.results, [])
        self.flushLoggedErrors(CannotListenError)

    @waits
    async def test_new_host_finishes_the_run_after_a_crash(self):
        (recipe,) = re.findall(r"(?s)in its place::\n\n(.*?)\n\n", inspect.getdoc(SimulatedHost))
        names = {"SimulatedHost": SimulatedHost, "make_hello": make_hello, "reactor": self.reactor}
        exec(f"async def restart(endpoint):\n{recipe}", names)

        async with self.run_server({"max-restarts": 1}) as server:
            await names["restart"](await self.find_endpoint(server))
            result = await server.when_over()
            world = await server.when_formed()
        self.assertEqual((result.phase, world.round), (Phase.DONE, 1))
