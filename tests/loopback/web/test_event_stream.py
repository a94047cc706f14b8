"""The event stream over real sockets."""

from __future__ import annotations

import json
import re
import socket

from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread

from flodl_tw.core.run.events import RestartRequested
from flodl_tw.limits import Limits
from flodl_tw.logs.journal import MAX_RECENT_EVENTS
from flodl_tw.mux.factory import MuxFactory
from flodl_tw.testing import ClockedController
from flodl_tw.web.access import AccessPolicy, AccessSettings
from flodl_tw.web.factory import StatusFactory
from tests.loopback.process import LOOPBACK, WAIT, ProcessTestCase
from tests.support.waiting import ReactorTestCase, waits

LISTEN = b"GET /events?since=0 HTTP/1.1\r\nHost: localhost\r\n\r\n"


class SlowReaderTests(ReactorTestCase):
    @waits
    async def test_slow_reader_receives_every_event_in_order(self) -> None:
        from twisted.internet import reactor

        journal = (clocked := ClockedController()).controller.journal
        for _ in range(MAX_RECENT_EVENTS - 1):
            journal.publish("run", RestartRequested("gpu-a", "x" * 3000))
        mux = MuxFactory(reactor, Limits())
        mux.routes = {
            b"GET ": StatusFactory(mux, clocked.controller, AccessPolicy(clocked.controller, AccessSettings()))
        }
        port = reactor.listenTCP(0, mux, interface=LOOPBACK)

        def read(client: socket.socket) -> list[bytes]:
            """Read through the last event and return the event IDs."""
            all_bytes, last = bytearray(), b"id: %d\n" % MAX_RECENT_EVENTS
            while last not in all_bytes[-20_000:]:
                all_bytes += client.recv(1 << 16)
            return re.findall(rb"^id: (\d+)$", all_bytes, re.MULTILINE)

        try:
            with socket.socket() as client:
                client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                client.settimeout(WAIT)
                client.connect((LOOPBACK, port.getHost().port))
                client.sendall(LISTEN)
                await deferLater(reactor, 0.2)
                ids = await deferToThread(read, client)
        finally:
            await port.stopListening()
            await mux.close_all()
        self.assertEqual(ids, [b"%d" % seq for seq in range(1, MAX_RECENT_EVENTS + 1)])
        self.assertEqual(self.flushLoggedErrors(), [])


class ControllerProcessTests(ProcessTestCase):
    def test_stream_covers_entire_run_and_member_reports_rtt(self) -> None:
        controller = self.start("--target-ranks", "1")
        with self.connect(controller, data=LISTEN) as listener:
            host = self.admit_host(controller, "gpu-a")
            host.next()
            body = controller.http(b"GET /run.json HTTP/1.0\r\n\r\n").partition(b"\r\n\r\n")[2]
            (member,) = json.loads(body)["members"]
            self.assertEqual((member["state"], member["link"]), ("training", "open"))
            self.assertGreater(member["rtt_ms"], 0)
            self.assertLess(member["rtt_ms"], 1000 * WAIT)
            host.exit_all()
            host.close()
            listener.settimeout(WAIT)
            stream = b"".join(iter(lambda: listener.recv(1 << 16), b""))
        names = re.findall(rb"^event: (.*)$", stream, re.MULTILINE)
        wanted = [b"window-opened", b"host-joined", b"world-forms", b"world-trains", b"rank-exited", b"run-ended"]
        self.assertEqual(names, wanted)
        self.assertEqual(controller.wait(), 0)
