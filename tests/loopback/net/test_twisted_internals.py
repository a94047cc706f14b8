"""The undocumented parts of Twisted that the package relies on."""

import os
import socket
from types import SimpleNamespace
from unittest import TestCase, mock

from twisted.internet import process, tcp
from twisted.internet.epollreactor import EPollReactor
from twisted.internet.protocol import ProcessProtocol, Protocol, ServerFactory
from twisted.internet.testing import MemoryReactorClock
from twisted.python import context, log
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.agent.runner import _reap_orphans
from flodl_tw.mux.capacity import Capacity
from flodl_tw.net.transports import MonitoredServer
from flodl_tw.util.process import skip_log_context


class TwistedInternalsTests(TestCase):
    def test_close_without_shutdown_keeps_a_shared_socket_open(self):
        local, peer = map(self.enterContext, socket.socketpair())
        transport = MonitoredServer(local.dup(), Protocol(), ("127.0.0.1", 1), None, 0, MemoryReactorClock())
        transport.close_without_shutdown()
        transport.connectionLost(Failure(transport.doWrite()))
        local.sendall(b"open")
        self.assertEqual(peer.recv(4), b"open")

    def test_capacity_limits_the_accept_batch_of_a_real_port(self):
        reactor, factory, accepted = MemoryReactorClock(), ServerFactory(), []
        factory.buildProtocol = accepted.append
        port = tcp.Port(0, factory, interface="127.0.0.1", reactor=reactor)
        port.startListening()
        self.addCleanup(port.socket.close)
        Capacity(reactor, 100, accepts=2).attach_port(port)
        for _ in range(5):
            self.enterContext(socket.create_connection(port.socket.getsockname()))
        port.doRead()
        self.assertEqual(len(accepted), 2)

    def test_orphan_reaper_leaves_twisted_children_alone(self):
        orphan, child, handler = 1 << 23, 1 << 24, object()
        exits = [SimpleNamespace(si_pid=pid) for pid in (orphan, child)]
        with (
            mock.patch.object(os, "waitpid", return_value=(0, 0)) as waitpid,
            mock.patch.object(os, "waitid", side_effect=exits),
        ):
            process.registerReapProcessHandler(child, handler)
            self.addCleanup(process.unregisterReapProcessHandler, child, handler)
            waitpid.reset_mock()
            _reap_orphans()
        waitpid.assert_called_once_with(orphan, 0)


class UnforkedProcess(process.Process):
    """Overrides ``_fork`` as a warm restart does, and keeps the child's descriptors in this process."""

    def _fork(self, *args, **kwargs):
        self.child_fds = {number: os.dup(descriptor) for number, descriptor in kwargs["fdmap"].items()}
        self.pid = 1 << 24


class ProcessInternalsTests(TestCase):
    def setUp(self):
        self.reactor, self.protocol = MemoryReactorClock(), mock.Mock(ProcessProtocol)
        self.stdin = os.open(os.devnull, os.O_RDONLY)
        self.addCleanup(os.close, self.stdin)
        self.register = self.enterContext(mock.patch.object(process, "registerReapProcessHandler"))
        self.enterContext(mock.patch.object(os, "fork", side_effect=AssertionError("Process._fork was bypassed")))
        self.enterContext(mock.patch.object(os, "waitpid", return_value=(0, 0)))
        fds = {0: self.stdin, 1: "r", 3: "w"}
        self.process = UnforkedProcess(self.reactor, None, (), None, None, self.protocol, childFDs=fds)

    def tearDown(self):
        for descriptor in (*self.process.child_fds.values(), *(pipe.fileno() for pipe in self.process.pipes.values())):
            os.close(descriptor)

    def test_pid_set_by_fork_is_registered_for_reaping(self):
        self.register.assert_called_once_with(1 << 24, self.process)

    def test_fdmap_has_the_descriptors_of_the_child_in_order(self):
        self.assertEqual(list(self.process.child_fds), [0, 1, 3])
        self.assertTrue(os.path.sameopenfile(self.process.child_fds[0], self.stdin))
        self.assertTrue(os.path.sameopenfile(self.process.child_fds[3], self.process.pipes[3].fileno()))

    def test_pipes_can_be_read_without_the_reactor_and_do_not_block(self):
        self.assertEqual(set(self.process.pipes), {1, 3})
        os.write(self.process.child_fds[1], b"output")
        self.assertEqual([self.process.pipes[1].doRead() for _ in range(2)], [None, None])
        self.protocol.childDataReceived.assert_called_once_with(1, b"output")

    def test_added_process_reader_is_read_paused_and_closed_like_a_pipe(self):
        descriptor, writer = os.pipe()
        reader = self.process.pipes[2] = process.ProcessReader(self.reactor, self.process, 2, descriptor)
        os.write(writer, b"output")
        os.close(writer)
        self.assertIn(reader, self.reactor.getReaders())
        reader.doRead()
        self.protocol.childDataReceived.assert_called_once_with(2, b"output")
        self.process.pauseProducing()
        self.assertNotIn(reader, self.reactor.getReaders())
        reader.connectionLost(Failure(reader.doRead()))
        self.protocol.childConnectionLost.assert_called_once_with(2)
        self.assertNotIn(2, self.process.pipes)
        self.assertRaises(OSError, os.fstat, descriptor)


class LogContextTests(SynchronousTestCase):
    """The reactor looks up ``log.callWithLogger`` for each event, so ``skip_log_context`` can replace it."""

    def setUp(self):
        self.patch(log, "callWithLogger", log.callWithLogger)
        self.reactor = EPollReactor()
        self.addCleanup(self.reactor._poller.close)
        self.addCleanup(self.reactor.waker.connectionLost, None)
        self.protocol = Protocol()
        self.protocol.connectionLost = mock.Mock()
        local, self.peer = socket.socketpair()
        self.addCleanup(local.close)
        self.addCleanup(self.peer.close)
        transport = tcp.Server(local, self.protocol, ("127.0.0.1", 1), None, 0, self.reactor)
        self.protocol.makeConnection(transport)

    def receive(self, handle):
        self.protocol.dataReceived = handle
        self.peer.sendall(b"x")
        self.reactor.doIteration(0)

    def test_reads_have_no_log_context(self):
        # Under pytest-twisted, the test itself may run in the context of an earlier connection.
        outer = context.get(log.ILogContext)["system"]
        systems = []
        self.receive(lambda data: systems.append(context.get(log.ILogContext)["system"]))
        skip_log_context()
        self.receive(lambda data: systems.append(context.get(log.ILogContext)["system"]))
        self.assertEqual(systems, ["Protocol,0,127.0.0.1", outer])

    def test_exception_in_data_received_is_logged_and_closes_the_connection(self):
        skip_log_context()
        self.receive(mock.Mock(side_effect=ZeroDivisionError))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.protocol.connectionLost.assert_called_once()

    def test_exception_in_connection_lost_is_logged(self):
        skip_log_context()
        self.protocol.connectionLost.side_effect = SystemExit
        self.peer.close()
        self.reactor.doIteration(0)
        self.assertEqual(len(self.flushLoggedErrors(SystemExit)), 1)

    def test_keyboard_interrupt_propagates(self):
        skip_log_context()
        self.protocol.connectionLost.side_effect = KeyboardInterrupt
        self.peer.close()
        self.assertRaises(KeyboardInterrupt, self.reactor.doIteration, 0)
