"""Large HTTP responses, which need a real socket to exercise flow control."""

from __future__ import annotations

import socket
from collections.abc import Callable

from twisted.internet.task import deferLater

from flodl_tw.limits import Limits
from flodl_tw.mux.factory import MuxFactory
from flodl_tw.testing import ClockedController
from flodl_tw.web.access import AccessPolicy, AccessSettings
from flodl_tw.web.factory import StatusFactory
from tests.loopback.process import WAIT
from tests.support.in_memory import window
from tests.support.waiting import ReactorTestCase, waits

STATE = b"GET /state.json HTTP/1.1\r\nHost: ctl:29500\r\n\r\n"


class LargeResponseTests(ReactorTestCase):
    @waits
    async def test_disconnect_during_a_large_response_logs_no_error(self) -> None:
        from twisted.internet import reactor

        clocked = ClockedController(window(min_rank_start=1 << 20))
        for host in range(3000):
            clocked.dial().join(host=f"h{host}", gpus=("x" * 250,) * 4)
        size = len(clocked.controller.state_json())
        self.assertGreater(size, 3_000_000)
        mux = MuxFactory(reactor, Limits())
        status = StatusFactory(mux, clocked.controller, AccessPolicy(clocked.controller, AccessSettings()))
        mux.routes = {b"GET ": status}

        async def until(condition: Callable[[], bool]) -> None:
            for _ in range(round(WAIT / 0.01)):
                if condition():
                    return
                await deferLater(reactor, 0.01)
            self.fail(f"timed out after {WAIT} s")

        port = reactor.listenTCP(0, mux, interface="127.0.0.1")
        try:
            with socket.socket() as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                client.settimeout(WAIT)
                client.connect(("127.0.0.1", port.getHost().port))
                client.sendall(STATE)
                await until(lambda: len(mux) == 1 and not mux.pending)
            await until(lambda: not len(mux))
        finally:
            await port.stopListening()
            await mux.close_all()
        self.assertEqual([failure.getErrorMessage() for failure in self.flushLoggedErrors()], [])
