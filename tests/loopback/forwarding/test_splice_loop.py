"""The splice loop on real sockets, driven by explicit ``doRead`` calls."""

from __future__ import annotations

import os
import select
import socket
import unittest
from unittest import mock

from twisted.internet.testing import MemoryReactorClock

from flodl_tw.forwarding.pipe_pool import PipePool
from flodl_tw.forwarding.splice_loop import COPY_BYTES, SPLICE_BYTES, Direction, SpliceLoop
from flodl_tw.limits import MAX_UNREAD_LOCAL, MAX_UNSENT_LOCAL
from tests.loopback.process import LOOPBACK, WAIT, reset

MIB = 1 << 20


class RecordingPair:
    """A forwarded connection that records its callbacks."""

    def __init__(self, loop: SpliceLoop) -> None:
        self.loop = loop
        self.events: list[object] = []
        self.up, self.down = Direction(self), Direction(self)
        self.up.reverse, self.down.reverse = self.down, self.up
        self.client, self.up.source = tcp_pair()
        self.backend, self.down.source = tcp_pair()
        self.up.target, self.down.target = self.down.source, self.up.source
        loop.watch(self.up)
        loop.watch(self.down)

    def buffer_flushed(self) -> None:
        pass

    def finished(self) -> None:
        self.events.append("finished")
        self.close()

    def socket_failed(self, direction: Direction, error: int) -> None:
        self.events.append((direction is self.up, error))
        self.close()

    def close(self) -> None:
        for sock in (self.client, self.backend):
            sock.close()
        for direction in (self.up, self.down):
            self.loop.close(direction)


def tcp_pair() -> tuple[socket.socket, socket.socket]:
    with socket.create_server((LOOPBACK, 0)) as server:
        client = socket.create_connection(server.getsockname(), WAIT)
        accepted, _ = server.accept()
    for sock in (client, accepted):
        sock.setblocking(False)
    return client, accepted


def push(sock: socket.socket) -> int:
    """Send until the socket would block, and return the byte count."""
    sent = 0
    try:
        while True:
            sent += sock.send(bytes(MIB))
    except BlockingIOError:
        return sent


def drain(sock: socket.socket) -> int:
    received = 0
    try:
        while part := sock.recv(MIB):
            received += len(part)
    except BlockingIOError:
        pass
    return received


class SpliceLoopTests(unittest.TestCase):
    def setUp(self) -> None:
        self.loop = SpliceLoop(MemoryReactorClock(), 2)
        self.addCleanup(self.loop.stop)

    def create_pair(self) -> RecordingPair:
        pair = RecordingPair(self.loop)
        self.addCleanup(pair.close)
        return pair

    def transfer(self, pair: RecordingPair) -> tuple[int, int]:
        """Forward one burst and return the counts of bytes sent and received."""
        sent = push(pair.client)
        received = 0
        for _ in range(1000):
            self.assertIsNone(self.loop.doRead())
            received += drain(pair.backend)
            if received == sent:
                break
        return sent, received

    def stall(self, pair: RecordingPair) -> None:
        """Send without reading until data remains in a pipe."""
        self.transfer(pair)
        for _ in range(1000):
            push(pair.client)
            self.loop.doRead()
            if pair.up.bytes_in_pipe:
                return
            if pair.up.held:
                # The target filled up during a copy, and the loop splices only once it has room again.
                drain(pair.backend)
        self.fail("no byte stayed in a pipe")

    def test_small_message_is_copied_and_stream_is_spliced(self) -> None:
        pair = self.create_pair()
        pair.client.send(b"small")
        self.loop.doRead()
        self.assertEqual(pair.backend.recv(10), b"small")
        self.assertFalse(pair.up.is_streaming)
        sent, received = self.transfer(pair)
        self.assertEqual(received, sent)
        self.assertGreater(sent, COPY_BYTES)
        self.assertEqual(pair.up.bytes_read, 5 + sent)

    def test_socket_buffers_are_limited_for_local_peers(self) -> None:
        """The kernel adjusts buffer sizes, so they are compared with a reference socket."""
        with socket.socket() as reference:
            before = reference.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF)
            reference.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, MAX_UNREAD_LOCAL)
            reference.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, MAX_UNSENT_LOCAL)
            bounds = [
                reference.getsockopt(socket.SOL_SOCKET, option) for option in (socket.SO_RCVBUF, socket.SO_SNDBUF)
            ]
        self.assertNotEqual(before, bounds[0])
        for is_local in ((True, True), (True, False), (False, True)):
            pair = self.create_pair()
            ends = dict(zip((pair.up.source, pair.up.target), is_local, strict=True))
            with self.subTest(is_local=is_local), mock.patch("flodl_tw.net.sockets.has_local_peer", ends.__getitem__):
                self.transfer(pair)
                held = [
                    pair.up.source.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF),
                    pair.up.target.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF),
                ]
                self.assertEqual(tuple(size == bound for size, bound in zip(held, bounds, strict=True)), is_local)

    def test_data_after_an_urgent_byte_is_not_delayed(self) -> None:
        pair = self.create_pair()
        for part, flags in ((b"before", 0), (b"!", socket.MSG_OOB), (b"after", 0)):
            pair.client.send(part, flags)
        self.loop.doRead()
        # The urgent byte is not part of the stream.
        self.assertEqual(pair.backend.recv(99), b"beforeafter")

    def test_a_stalled_stream_holds_one_pipe_and_the_rest_waits_in_the_kernel(self) -> None:
        pair = self.create_pair()
        for _ in range(100):
            push(pair.client)
            self.loop.doRead()
        self.assertTrue(pair.up.blocked)
        self.assertLessEqual(pair.up.bytes_in_pipe, SPLICE_BYTES)
        self.assertLessEqual(len(pair.up.held), COPY_BYTES)

    def test_nonempty_pipe_is_not_reused(self) -> None:
        first, second = self.create_pair(), self.create_pair()
        self.stall(first)
        stale = first.up.pipe
        assert stale is not None
        first.close()
        self.assertRaises(OSError, os.fstat, stale.write_fd)
        sent, received = self.transfer(second)
        self.assertEqual(received, sent)

    def test_stream_is_copied_if_the_pool_is_exhausted(self) -> None:
        stalled = [self.create_pair() for _ in range(2)]
        for pair in stalled:
            self.stall(pair)
        pair = self.create_pair()
        sent, received = self.transfer(pair)
        self.assertEqual(received, sent)
        self.assertGreater(sent, COPY_BYTES)

    def test_reset_is_reported_while_blocked(self) -> None:
        pair = self.create_pair()
        while not pair.up.blocked:
            push(pair.client)
            self.loop.doRead()
        reset(pair.client)
        self.loop.doRead()
        self.assertEqual([by_client for by_client, _ in pair.events], [True])

    def test_streams_share_the_loop_fairly(self) -> None:
        pairs = [self.create_pair() for _ in range(6)]
        for _ in range(60):
            for pair in pairs:
                push(pair.client)
            self.loop.doRead()
            for pair in pairs:
                drain(pair.backend)
        moved = sorted(pair.up.bytes_read for pair in pairs)
        self.assertGreater(moved[0] * 4, moved[-1])

    def test_remaining_data_wakes_the_reactor_again(self) -> None:
        pairs = [self.create_pair() for _ in range(20)]
        for pair in pairs:
            push(pair.client)
        iterations = 0
        while self.is_readable():
            self.loop.doRead()
            iterations += 1
            for pair in pairs:
                drain(pair.backend)
        self.assertGreater(iterations, 1)
        for pair in pairs:
            self.assertEqual(drain(pair.up.source), 0)

    def is_readable(self) -> bool:
        return bool(select.select([self.loop], [], [], 0.05)[0])


class PipePoolTests(unittest.TestCase):
    def test_pool_is_bounded_and_reuses_empty_pipes(self) -> None:
        pipes = PipePool(4096, 2)
        self.addCleanup(pipes.close)
        first, second = pipes.acquire(), pipes.acquire()
        assert first is not None
        assert second is not None
        self.assertIsNone(pipes.acquire())
        pipes.release(first, 0)
        self.assertEqual(pipes.acquire(), first)
        # A nonempty pipe is closed, which frees its slot.
        pipes.release(first, 1)
        self.assertRaises(OSError, os.fstat, first.read_fd)
        third = pipes.acquire()
        assert third is not None
        for pipe in (second, third):
            pipes.release(pipe, 0)
