"""Track a controller's memory and file descriptors over thousands of runs.

Each run has four simulated hosts, one failed round and one successful round, mixed with forwarded connections, scrapes
and invalid traffic. Resource usage is sampled between runs.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import threading
import time
from collections import deque

from benchmarks.shared import TIMEOUT_SECS, BenchmarkParser, Server, controller, cpu_secs, memory
from flodl_tw.core.wire.extensions import CanRestart, Ready, RoundEnded
from flodl_tw.core.wire.framing import DATA_MAGIC
from flodl_tw.core.wire.messages import Accept, WorldFormed
from flodl_tw.testing import SimulatedClient, make_hello

HOSTS = 4
ROWS = 10
BULK = DATA_MAGIC + os.urandom(1 << 16)


def connect(server: Server, data: bytes = b"") -> socket.socket:
    """Open a connection and send ``data``."""
    sock = socket.create_connection(("127.0.0.1", server.port), TIMEOUT_SECS)
    sock.sendall(data)
    return sock


def get(server: Server, path: str) -> bytes:
    """Return the HTTP response body for ``path``."""
    with connect(server, f"GET {path} HTTP/1.0\r\n\r\n".encode()) as sock, sock.makefile("rb") as response:
        headers, _, body = response.read().partition(b"\r\n\r\n")
    if b" 200 " not in headers.split(b"\r\n")[0]:
        raise SystemExit(f"{path}: {headers!r}")
    return body


class Host:
    """One simulated host, blocking."""

    def __init__(self, server: Server, name: str) -> None:
        self.client = SimulatedClient()
        self.sock = connect(server, self.client.hello(make_hello(name, 2)))
        self.messages: deque[object] = deque()
        self.expect(Accept)

    def expect(self, kind: type) -> None:
        """Read the next message and check its type."""
        while not self.messages:
            data = self.sock.recv(1 << 16)
            if not data:
                raise SystemExit(f"the controller closed the connection before sending {kind.__name__}")
            self.messages.extend(self.client.feed(data))
        message = self.messages.popleft()
        if not isinstance(message, kind):
            raise SystemExit(f"expected {kind.__name__}, received {message!r}")


def simulate_run(server: Server, number: int) -> None:
    """Simulate a failed round followed by a successful one."""
    while json.loads(get(server, "/run.json"))["phase"] != "waiting":
        time.sleep(0.002)
    hosts = [Host(server, f"gpu-{number}-{index}") for index in range(HOSTS)]
    for host in hosts:
        host.expect(WorldFormed)
        host.sock.sendall(host.client.encode_extension(CanRestart()))
    hosts[0].sock.sendall(hosts[0].client.encode_exit(hosts[0].client.ranks[0], 1))
    for host in hosts:
        host.expect(RoundEnded)
        host.sock.sendall(host.client.encode_extension(Ready(0)))
    for host in hosts:
        host.expect(WorldFormed)
    forward(server)
    for host in hosts:
        host.sock.sendall(b"".join(host.client.encode_exit(rank, 0) for rank in host.client.ranks))
        host.sock.close()


def forward(server: Server) -> None:
    """Check that a forwarded connection echoes its data."""
    with connect(server, BULK) as sock, sock.makefile("rb") as response:
        if response.read(len(BULK)) != BULK:
            raise SystemExit("a forwarded connection did not echo its data")


def send_noise(server: Server) -> None:
    """Send a scrape, an empty probe and invalid requests."""
    get(server, "/metrics")
    for data in (b"", b"\xe3\x17", b"SSH-2.0-x\r\n", b"GET /nowhere HTTP/1.0\r\n\r\n"):
        connect(server, data).close()


def echo(listening: socket.socket) -> None:
    """Run an echo backend for the data channel."""
    while True:
        sock, _ = listening.accept()
        with sock, contextlib.suppress(OSError):
            while data := sock.recv(1 << 16):
                sock.sendall(data)


def print_usage(server: Server, runs: int, started: float) -> None:
    pid = server.process.pid
    time.sleep(0.2)
    counts = len(os.listdir(f"/proc/{pid}/fd")), len(os.listdir(f"/proc/{pid}/task"))
    spent = f"{(time.monotonic() - started) / 60:.1f} | {runs} | {memory(pid)[0]:.1f}"
    print(f"| {spent} | {counts[0]} | {counts[1]} | {cpu_secs(pid):.1f} |", flush=True)


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--minutes=0 --runs=3")
    parser.add_argument("--minutes", type=float, default=30, help="minimum duration")
    parser.add_argument("--runs", type=int, default=2000, help="number of runs")
    arguments = parser.parse_options()
    backend = socket.create_server(("127.0.0.1", 0))
    threading.Thread(target=echo, args=(backend,), daemon=True).start()
    with socket.create_server(("127.0.0.1", 0)) as free:
        # Run history is only stored for a fixed port.
        port = free.getsockname()[1]
    options = (f"--target-ranks={2 * HOSTS}", f"--min-rank-start={2 * HOSTS}", "--max-restarts=1", "--after-run=rearm")
    options += (f"--port={port}", "--event-log=events", f"--data=tcp:127.0.0.1:{backend.getsockname()[1]}")
    with controller("--interface=127.0.0.1", *options) as server:
        print("| minutes | runs | MiB | descriptors | threads | CPU s |\n| --- | --- | --- | --- | --- | --- |")
        started = time.monotonic()
        for number in range(arguments.runs):
            if number % max(1, arguments.runs // ROWS) == 0:
                print_usage(server, number, started)
            send_noise(server)
            simulate_run(server, number)
            time.sleep(max(0.0, started + 60 * arguments.minutes * (number + 1) / arguments.runs - time.monotonic()))
        print_usage(server, arguments.runs, started)


if __name__ == "__main__":
    main()
