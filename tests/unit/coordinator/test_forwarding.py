"""The order in which a coordinator learns about an unreachable host."""

import socket

from twisted.internet.testing import MemoryReactorClock

from flodl_tw import ControllerServer, ControllerSettings
from flodl_tw.config.socket_options import TCP_USER_TIMEOUT, tune
from flodl_tw.core.wire.framing import DATA_MAGIC
from tests.support.in_memory import InMemoryTestCase
from tests.support.socket_transport import CLIENT_ADDRESS, SocketTransport


class TimeoutTests(InMemoryTestCase):
    def connect(self, options, scale="1"):
        """Return the limits and the TCP_USER_TIMEOUT of a data connection, in seconds."""
        reactor = MemoryReactorClock()
        environ = {"FLODL_JOIN_TOKEN": bytes(range(16)).hex(), "FLODL_NET_TIMEOUT_SCALE": scale}
        settings = ControllerSettings.from_options({"backend": "cpu", **options}, environ)
        server = ControllerServer(reactor, settings, None)
        self.addCleanup(server.front.close_all)
        transport = SocketTransport(reactor, CLIENT_ADDRESS)
        self.addCleanup(transport.handle.close)
        # An accepted socket inherits these options from the listener.
        tune(transport.handle, settings.limits)
        peeker = server.front.buildProtocol(CLIENT_ADDRESS)
        peeker.makeConnection(transport)
        peeker.dataReceived(DATA_MAGIC)
        return settings.limits, transport.handle.getsockopt(socket.IPPROTO_TCP, TCP_USER_TIMEOUT) / 1000

    def test_idle_data_connection_times_out_after_the_join_connection(self):
        for scale in ("0.1", "0.3", "1", "4"):
            with self.subTest(scale):
                limits, timeout = self.connect({"coordinator": "/bin/true"}, scale)
                earliest_reset = timeout - limits.keepalive_idle
                latest_report = limits.link_stall + limits.keepalive_interval
                self.assertGreater(earliest_reset, latest_report)

    def test_other_backends_keep_the_default_timeout(self):
        limits, timeout = self.connect(dict.fromkeys(("data", "control"), "tcp:127.0.0.1:1"))
        self.assertEqual(timeout, limits.write_stall)
