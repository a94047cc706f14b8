"""The torchrun backend's connector and link thread, against a scripted controller on a real port."""

from __future__ import annotations

import socket
import threading
import unittest
from collections.abc import Callable
from unittest import mock

from flodl_tw.core.wire.extensions import Ready
from flodl_tw.core.wire.messages import RankExited
from flodl_tw.limits import Limits
from flodl_tw.torchrun import connector, link
from flodl_tw.torchrun.connector import JoinFailedError, join
from flodl_tw.torchrun.link import BlockingLink
from flodl_tw.torchrun.session import SessionEndCause
from flodl_tw.torchrun.settings import HostSettings
from tests.unit.torchrun.controllers import HEARTBEAT, HELLO, OFFER, WAIT, ControllerConnection

TOKEN = bytes(range(16, 32))


class ConnectionTests(unittest.TestCase):
    def setUp(self) -> None:
        quick = mock.patch.object(connector, "PAUSE_SECS", 0.0)
        quick.start()
        self.addCleanup(quick.stop)
        self.listening = socket.create_server(("127.0.0.1", 0))
        self.listening.settimeout(WAIT)
        self.addCleanup(self.listening.close)
        self.warnings: list[str] = []
        self.token: bytes | None = None

    def connect(self, *handlers: Callable[[ControllerConnection], object], secs: float = WAIT) -> BlockingLink:
        """Join and return the link. Each connection attempt is served by the next handler."""
        serving = threading.Thread(target=self._serve, args=handlers)
        serving.start()
        self.addCleanup(serving.join)
        settings = HostSettings(self.listening.getsockname(), HELLO, OFFER, secs, self.token)
        connection = join(settings, Limits(), self.warnings.append)
        self.addCleanup(connection.close)
        # Close the peer first, so that the link does not wait for it.
        self.addCleanup(self.peer.socket.close)
        return connection

    def _serve(self, *handlers: Callable[[ControllerConnection], object]) -> None:
        for handler in handlers:
            self.peer = ControllerConnection(self.listening.accept()[0], self.token)
            if self.peer.next() == HELLO and handler(self.peer) is not None:
                self.peer.socket.close()

    def accept(self, peer: ControllerConnection) -> None:
        peer.socket.sendall(peer.accept(0, 1))

    def refuse(self, reason: str) -> Callable[[ControllerConnection], object]:
        return lambda peer: peer.socket.send(peer.reject(reason))

    def test_one_link_serves_several_rounds(self) -> None:
        for self.token in (None, TOKEN):
            self._two_rounds(self.connect(self.accept), self.peer)

    def _two_rounds(self, connection: BlockingLink, peer: ControllerConnection) -> None:
        session = connection.session
        self.assertEqual(connection.controller, self.listening.getsockname())
        peer.socket.sendall(peer.form())
        self.assertTrue(connection.wait(lambda: session.assignment, WAIT))
        peer.socket.sendall(peer.end_round(0))
        self.assertTrue(connection.wait(lambda: session.round_ended, WAIT))
        connection.send(lambda: session.encode_restart({}))
        peer.socket.sendall(peer.form(round=1))
        self.assertTrue(connection.wait(lambda: session.assignment, WAIT))
        connection.send(session.encode_success)
        messages = [OFFER, Ready(0), RankExited(0, 0), RankExited(1, 0)]
        self.assertEqual([peer.next() for _ in messages], messages)

    def test_close_flushes_pending_messages(self) -> None:
        connection = self.connect(self.accept)
        self.peer.socket.sendall(self.peer.form())
        connection.wait(lambda: connection.session.assignment, WAIT)
        connection.send(connection.session.encode_success)
        closing = threading.Thread(target=connection.close)
        closing.start()
        messages = [self.peer.next() for _ in range(4)]
        self.assertEqual(messages[1:], [RankExited(0, 0), RankExited(1, 0), None])
        self.peer.socket.close()
        closing.join(WAIT)

    def test_idle_link_sends_heartbeats(self) -> None:
        with mock.patch.object(link, "HEARTBEAT_SECS", 0.01):
            self.connect(self.accept)
            self.assertEqual([self.peer.next(), self.peer.next()], [OFFER, HEARTBEAT])

    def test_disconnect_is_detected(self) -> None:
        connection = self.connect(self.accept)
        self.peer.socket.close()
        self.assertTrue(connection.wait(lambda: connection.session.end, WAIT))
        assert connection.session.end is not None
        self.assertEqual(connection.session.end.cause, SessionEndCause.LOST)

    def test_host_retries_until_accepted(self) -> None:
        taken = [self.refuse(f"duplicate-host: the name is taken, joined {age} s ago") for age in (3, 4)]
        connection = self.connect(*taken, lambda peer: True, self.accept)
        self.assertIsNotNone(connection.session.accepted)
        self.assertEqual(len(self.warnings), 2)
        self.assertIn("duplicate-host: the name is taken", self.warnings[0])

    def test_permanent_refusal_stops_retries(self) -> None:
        with self.assertRaisesRegex(JoinFailedError, "vendor-mismatch: AMD here") as caught:
            self.connect(self.refuse("vendor-mismatch: AMD here"))
        assert caught.exception.end is not None
        self.assertEqual(caught.exception.end.cause, SessionEndCause.REFUSED)

    def test_unanswered_hellos_suggest_a_token_problem(self) -> None:
        for self.token, text in ((None, "--rdzv-conf token_file=FILE"), (TOKEN, "token is wrong")):
            with self.assertRaisesRegex(JoinFailedError, text):
                self.connect(*[lambda peer: True] * 3)

    def test_timeout_reports_the_last_error(self) -> None:
        self.listening.close()
        free = socket.create_server(("127.0.0.1", 0))
        address = free.getsockname()
        free.close()
        with self.assertRaisesRegex(JoinFailedError, r"within 0.05 s \(.*refused") as caught:
            join(HostSettings(address, HELLO, OFFER, 0.05, None), Limits(), self.warnings.append)
        self.assertIsNone(caught.exception.end)
