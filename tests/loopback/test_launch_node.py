"""When a ``launch`` node starts and stops its controller."""

import socket
import tempfile
from unittest.mock import Mock

from twisted.internet.defer import maybeDeferred
from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.launch import node as node_module
from flodl_tw.launch.node import Node
from flodl_tw.launch.rendezvous import Rendezvous
from flodl_tw.net import sockets
from flodl_tw.settings import ControllerSettings
from tests.loopback.process import free_port

LOCAL, REMOTE = "127.0.0.1", "192.0.2.1"


class NodeTests(SynchronousTestCase):
    def setUp(self):
        home = tempfile.TemporaryDirectory()
        self.addCleanup(home.cleanup)
        self.environ = {"HOME": home.name}
        self.clock, self.port, self.lines = MemoryReactorClock(), free_port(), []
        self.settings = ControllerSettings.from_options({}, {})
        self.patch(node_module, "sockets", Mock(listen=self.listen))
        self.patch(node_module, "is_local_address", LOCAL.__eq__)

    def listen(self, interface, port, limits):
        listener = sockets.listen(LOCAL, port, limits)
        self.addCleanup(listener.close)
        return listener

    def log(self, line, level):
        self.lines.append(line)

    def create_node(self, is_host=None, **options):
        job = Rendezvous(("head", self.port), (2, 2), "7", 600, 30, is_host)
        return Node(self.clock, job, self.settings, self.log, self.environ, can_rename=False, **options)

    def prepare(self, node, address=LOCAL):
        self.successResultOf(maybeDeferred(node.prepare_connection, [address]))
        self.clock.advance(0)

    def test_node_with_the_address_starts_the_controller_at_once(self):
        node = self.create_node()
        self.prepare(node, REMOTE)
        self.assertFalse(node.has_local_controller)
        self.prepare(node)
        self.assertTrue(node.has_local_controller)

    def test_admitted_node_never_starts_a_controller(self):
        for is_host in (None, True):
            node = self.create_node(is_host)
            with socket.create_server((LOCAL, self.port)):
                self.prepare(node)
                node.handle_accept()
            self.prepare(node)
            self.assertFalse(node.has_local_controller)
