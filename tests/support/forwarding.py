"""A real controller that forwards each channel to a socket that the test holds."""

from __future__ import annotations

import contextlib
import hashlib
import random
import select
import socket
import tempfile
import time
from collections.abc import Callable
from typing import Any

from flodl_tw.core.wire.framing import CONTROL_MAGIC, DATA_MAGIC, RENDEZVOUS_MAGIC
from tests.loopback.process import LOOPBACK, NO_TIMEOUT_SCALE, TWISTD, WAIT, ProcessTestCase, Twistd, shared, until
from tests.support.blocking_sockets import MIB, endpoint, listener, read_exactly
from tests.support.process_sockets import CLOSE_WAIT, find_sockets

MAGICS = {"rendezvous": RENDEZVOUS_MAGIC, "data": DATA_MAGIC, "control": CONTROL_MAGIC}
GROWTH_KIB = 20 * 1024
"""Allowed memory growth for a stalled connection."""
NO_WORLD = ("--min-rank-start", "1000000", "--target-ranks", "1000000")


def are_idle(seconds: float, *socks: socket.socket) -> bool:
    """Return whether no socket receives data or EOF within ``seconds``."""
    return not select.select(socks, [], [], seconds)[0]


def push(sock: socket.socket, seconds: float, seed: int = 1) -> tuple[int, str]:
    """Send to a stalled reader for ``seconds``. Return the count and digest of the bytes sent."""
    block = random.Random(seed).randbytes(MIB)
    digest, total_sent, offset, deadline = hashlib.sha256(), 0, 0, time.monotonic() + seconds
    sock.setblocking(False)
    while (left := deadline - time.monotonic()) > 0:
        if not select.select([], [sock], [], left)[1]:
            break
        try:
            sent = sock.send(block[offset : offset + 65536])
        except BlockingIOError:
            continue
        digest.update(block[offset : offset + sent])
        total_sent, offset = total_sent + sent, (offset + sent) % MIB
    sock.settimeout(WAIT)
    return total_sent, digest.hexdigest()


def fill(socks: list[socket.socket]) -> None:
    """Send until every socket's buffer is full."""
    block = bytes(MIB)
    for sock in socks:
        sock.setblocking(False)
    while ready := select.select([], socks, [], 0.1)[1]:
        for sock in ready:
            with contextlib.suppress(BlockingIOError):
                sock.send(block)
    for sock in socks:
        sock.settimeout(WAIT)


def wait_for_cleanup(controller: Twistd, descriptors: int) -> None:
    """Wait until the controller has at most this many descriptors, and no connection that its peer has closed."""
    until(lambda: controller.descriptors() <= descriptors, "the descriptors to close")
    # The earlier count may include a status request that was still closing, so it can hide one connection.
    until(lambda: not find_sockets(controller.pid, CLOSE_WAIT), "the sockets in CLOSE_WAIT to close")


def read_digest(sock: socket.socket, count: int) -> str:
    """Read ``count`` bytes and return their digest."""
    digest = hashlib.sha256()
    while count:
        part = sock.recv(min(count, MIB))
        if not part:
            raise EOFError(f"{count} bytes are missing")
        digest.update(part)
        count -= len(part)
    return digest.hexdigest()


class Forwarder:
    """A controller with a backend for each channel. The control backend is a Unix socket."""

    command = TWISTD

    def __init__(self, *options: str, scale: float = NO_TIMEOUT_SCALE) -> None:
        self._temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.backends = {
            "rendezvous": listener(),
            "data": listener(),
            "control": listener(family=socket.AF_UNIX, address=f"{self._temp_dir.name}/control"),
        }
        named = [arg for name, backend in self.backends.items() for arg in (f"--{name}", endpoint(backend))]
        self.controller = Twistd(*NO_WORLD, *named, *options, scale=scale, command=self.command).listening()
        self.controller.state()

    def pair(self, name: str = "data", rcvbuf: int = 0) -> tuple[socket.socket, socket.socket]:
        """Return connected client and backend sockets, with the magic consumed."""
        client = socket.socket()
        if rcvbuf:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, rcvbuf)
        client.settimeout(WAIT)
        client.connect((LOOPBACK, self.controller.port))
        client.sendall(MAGICS[name])
        accepted, _ = self.backends[name].accept()
        accepted.settimeout(WAIT)
        assert read_exactly(accepted, 4) == MAGICS[name]
        return client, accepted

    def close(self) -> None:
        self.controller.close()
        for backend in self.backends.values():
            backend.close()
        self._temp_dir.cleanup()


class TransportForwarder(Forwarder):
    """Uses the asyncio reactor, which forwards through Twisted transports instead of splice."""

    command = (*TWISTD, "--reactor=asyncio")


class ForwardCase(ProcessTestCase):
    """Shares one forwarder among the tests of a class."""

    kind: Callable[[], Forwarder] = Forwarder

    def setUp(self) -> None:
        self.forwarder = shared(self, type(self).kind)
        self.controller = self.forwarder.controller
        self.addCleanup(self.assert_no_traceback, self.controller, len(self.controller.log))

    def pair(self, name: str = "data", **kwargs: Any) -> tuple[socket.socket, socket.socket]:
        client, accepted = self.forwarder.pair(name, **kwargs)
        self.addCleanup(client.close)
        self.addCleanup(accepted.close)
        return client, accepted


class ForwardOptionCase(ProcessTestCase):
    """Starts a forwarder with its own options for each test."""

    command: tuple[str, ...] = TWISTD

    def forwarder(self, backends: str, *options: str) -> Twistd:
        return self.start("--data", backends, *options, scale=NO_TIMEOUT_SCALE, command=self.command)

    def pair(self, controller: Twistd, backend: socket.socket) -> tuple[socket.socket, socket.socket]:
        """Return connected client and backend sockets, with the magic consumed."""
        client = self.connect(controller, data=DATA_MAGIC)
        accepted, _ = backend.accept()
        self.addCleanup(accepted.close)
        accepted.settimeout(WAIT)
        self.assertEqual(read_exactly(accepted, 4), DATA_MAGIC)
        return client, accepted

    def backend(self) -> socket.socket:
        sock = listener()
        self.addCleanup(sock.close)
        return sock
