"""HTTP requests that reach a job's controller before it has imported its web server."""

from unittest import mock

from twisted.internet.defer import fail
from twisted.internet.interfaces import IReactorFromThreads
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import directlyProvides

from flodl_tw.controller import preload
from flodl_tw.core.wire.framing import HTTP_MAGICS
from flodl_tw.testing import ClockedController
from flodl_tw.util.one_shot import OneShot
from flodl_tw.web import connection
from flodl_tw.web.auth import JobIdentity
from flodl_tw.web.postponed import MAX_BUFFERED_BYTES

REQUEST = b"GET /healthz HTTP/1.0\r\n\r\n"


class PostponedTests(SynchronousTestCase):
    def setUp(self):
        self.controller = ClockedController(job=JobIdentity("job", bytes(16)))
        self.imported = OneShot()
        self.start_thread = mock.Mock(side_effect=lambda *args: self.imported.wait())
        self.patch(preload, "defer_to_daemon_thread", self.start_thread)
        reactor = Clock()
        directlyProvides(reactor, IReactorFromThreads)
        self.controller.front.routes[HTTP_MAGICS[0]].preloader = preload.Preloader(reactor)

    def send(self, *chunks):
        client = self.controller.dial()
        for chunk in chunks:
            client.send(chunk)
        return client

    def read_status(self, client):
        self.controller.turn()
        return client.received()[9:12]

    def test_requests_are_answered_once_the_thread_has_finished(self):
        clients = [self.send(REQUEST), self.send(REQUEST[:7], REQUEST[7:])]
        clients[1].half_close()
        self.controller.clock.advance(60)
        self.assertEqual(list(map(self.read_status, clients)), [b"", b""])
        self.imported.fire(None)
        clients.append(self.send(REQUEST))
        self.assertEqual(list(map(self.read_status, clients)), [b"200"] * 3)
        self.start_thread.assert_called_once()

    def test_request_can_continue_afterward(self):
        client = self.send(REQUEST[:7])
        self.imported.fire(None)
        client.send(REQUEST[7:])
        self.assertEqual(self.read_status(client), b"200")

    def test_incomplete_requests_are_dropped_afterward(self):
        self.send(REQUEST[:7]).half_close()
        self.send(REQUEST[:7])
        self.controller.clock.advance(60)
        self.imported.fire(None)
        self.controller.clock.pump([1] * 3)
        self.assertEqual(self.controller.ends(), {"cut-off-request": 1, "request-deadline": 1})

    def test_request_of_a_client_that_has_left_is_not_acted_on(self):
        with mock.patch.object(connection, "StatusProtocol") as protocol:
            self.send(REQUEST).reset()
            self.imported.fire(None)
        protocol.assert_not_called()

    def test_flood_is_not_kept_and_is_refused(self):
        client = self.send(b"GET / HTTP/1.1\r\n", *[b"a: b\r\n" * 10_000] * 10)
        self.assertEqual(len(client.transport.protocol._channel._data), MAX_BUFFERED_BYTES)
        self.imported.fire(None)
        self.assertEqual(self.read_status(client), b"431")

    def test_request_is_answered_if_no_thread_can_start(self):
        self.start_thread.side_effect = lambda *args: fail(OSError("no more processes"))
        self.assertEqual(self.read_status(self.send(REQUEST)), b"200")

    def test_failed_import_is_logged_and_closes_the_connection(self):
        client = self.send(REQUEST)
        with mock.patch.object(connection, "StatusProtocol", side_effect=ImportError):
            self.imported.fire(None)
        self.controller.turn()
        self.assertEqual((len(self.flushLoggedErrors(ImportError)), client.closed), (1, True))
