"""Benchmark TLS overhead for joins and store queries, and plaintext join latency during a handshake burst.

Each workload uses a new controller on loopback. Clients use Python's ``ssl`` module.

The system's OpenSSL configuration selects the key exchange, which can dominate a join: in OpenSSL 3.0, a handshake
with P-384 costs eight to ten times as much as one with X25519. One row therefore measures the handshake alone.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import select
import socket
import ssl
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.shared import (
    TIMEOUT_SECS,
    BenchmarkParser,
    Server,
    close_all,
    controller,
    hello,
    print_header,
    print_row,
    raise_descriptor_limit,
)
from benchmarks.store import GREETING, VALUE, get, put, recv_exactly
from flodl_tw.core.wire.framing import FRAME_MAGIC
from flodl_tw.core.wire.messages import WorldFormed
from flodl_tw.limits import SCALE_VARIABLE
from flodl_tw.testing import SimulatedClient

QUERIES = 3000
CONCURRENCY = 32
"""Number of concurrent joins."""
Connector = Callable[[int], socket.socket]
OPENSSL = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=localhost"


def connect_plain(port: int) -> socket.socket:
    sock = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECS)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def connect_tls(port: int) -> socket.socket:
    """Open a TLS connection without verifying the certificate."""
    return CONTEXT.wrap_socket(connect_plain(port))


CONTEXT = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
CONTEXT.check_hostname = False
CONTEXT.verify_mode = ssl.CERT_NONE


def join(port: int, connect: Connector, index: int) -> socket.socket:
    """Join a host and wait for its Accept."""
    sock = connect(port)
    sock.sendall(hello(index))
    response = b""
    while FRAME_MAGIC not in response:
        part = sock.recv(4096)
        if not part:
            raise SystemExit("the server closed a join connection")
        response += part
    return sock


def joins(server: Server, connect: Connector, count: int, first: int) -> float:
    """Return the server's CPU microseconds per join."""
    cpu = server.cpu_secs()
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        sockets = list(pool.map(lambda index: join(server.port, connect, first + index), range(count)))
    cost = (server.cpu_secs() - cpu) / count * 1e6
    close_all(sockets)
    # Keep the disconnects out of the next measurement.
    while b'"joined_ranks":0,' not in fetch_state(server.port):
        time.sleep(0.05)
    return cost


def fetch_state(port: int) -> bytes:
    response = b""
    with connect_plain(port) as sock:
        sock.sendall(b"GET /state.json HTTP/1.0\r\n\r\n")
        while part := sock.recv(65536):
            response += part
    return response


def store(server: Server, connect: Connector) -> tuple[float, float]:
    """Return server CPU and wall microseconds per query, for one client."""
    with connect(server.port) as sock:
        sock.sendall(GREETING)
        recv_exactly(sock, 4)
        cpu, started = server.cpu_secs(), time.perf_counter()
        for _ in range(QUERIES // 2):
            # Use one write, so that server wake-ups do not depend on the client's encryption speed.
            sock.sendall(put(b"/key", VALUE) + get(b"/key"))
            recv_exactly(sock, 8 + len(VALUE))
        wall = time.perf_counter() - started
        return (server.cpu_secs() - cpu) / QUERIES * 1e6, wall / QUERIES * 1e6


def handshakes(port: int, count: int) -> None:
    """Perform ``count`` TLS handshakes concurrently."""
    peers = []
    for _ in range(count):
        sock = connect_plain(port)
        sock.setblocking(False)
        peers.append(CONTEXT.wrap_socket(sock, do_handshake_on_connect=False))
    remaining = dict.fromkeys(peers)
    while remaining:
        for peer in list(remaining):
            try:
                peer.do_handshake()
            except ssl.SSLWantReadError:
                continue
            del remaining[peer]
        select.select([], [], [], 0.001)
    close_all(list(peers))


def joins_under_load(server: Server, count: int, first: int) -> list[float]:
    """Return plaintext join latencies in milliseconds while a subprocess performs ``count`` handshakes."""
    command = (sys.executable, "-m", "benchmarks.tls", "--client-of", str(server.port), "--burst", str(count))
    elapsed = []
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdout.readline()
        process.stdin.close()
        while process.poll() is None or len(elapsed) < 20:
            started = time.perf_counter()
            join(server.port, connect_plain, first + len(elapsed)).close()
            elapsed.append((time.perf_counter() - started) * 1e3)
    if process.returncode:
        raise SystemExit("the concurrent handshakes failed: use an idle machine or a smaller --burst")
    return elapsed


def run_handshakes(port: int, count: int) -> None:
    """Report readiness, then start the handshakes when stdin closes."""
    raise_descriptor_limit()
    print("ready", flush=True)
    sys.stdin.read()
    handshakes(port, count)


@contextlib.contextmanager
def create_certificate() -> Iterator[tuple[Path, Path]]:
    """Yield the paths of a self-signed certificate and its key."""
    with tempfile.TemporaryDirectory() as directory:
        key, certificate = Path(directory, "key"), Path(directory, "cert")
        command = (*OPENSSL.split(), "-keyout", str(key), "-out", str(certificate))
        subprocess.run(command, check=True, stderr=subprocess.DEVNULL)
        yield certificate, key


@contextlib.contextmanager
def serving(*options: str) -> Iterator[Server]:
    """Run a controller with a self-signed certificate."""
    with (
        create_certificate() as (certificate, key),
        controller(f"--tls-cert={certificate}", f"--tls-key={key}", *options) as server,
    ):
        yield server


def measure_bare_handshake(count: int) -> float:
    """Return the server side's CPU microseconds per handshake, in memory and without flodl-tw."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.num_tickets = 0
    with create_certificate() as files:
        context.load_cert_chain(*files)
    cpu = 0.0
    for _ in range(count):
        to_client, to_server = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = CONTEXT.wrap_bio(to_client, to_server)
        server = context.wrap_bio(to_server, to_client, server_side=True)
        while server.version() is None:
            with contextlib.suppress(ssl.SSLWantReadError):
                client.do_handshake()
            started = time.process_time()
            with contextlib.suppress(ssl.SSLWantReadError):
                server.do_handshake()
            cpu += time.process_time() - started
    return cpu / count * 1e6


def find_key_exchange(port: int) -> str:
    """Return the group that the ``openssl`` command negotiates, because the ``ssl`` module does not report it."""
    command = ("openssl", "s_client", "-brief", "-connect", f"127.0.0.1:{port}")
    report = subprocess.run(command, input="", capture_output=True, text=True, timeout=TIMEOUT_SECS).stderr
    match = re.search(r"(?:Temp Key|group): (?:ECDH, )?([\w-]+)", report)
    return match[1] if match else "unknown group"


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --joins=10 --burst=10")
    parser.add_argument("--rounds", type=int, default=5, metavar="N", help="samples per measurement")
    parser.add_argument("--joins", type=int, default=300, metavar="N", help="joins per sample")
    parser.add_argument("--burst", "--crowd", type=int, default=500, metavar="N", help="concurrent handshakes")
    parser.add_argument("--client-of", type=int, help=argparse.SUPPRESS)
    arguments = parser.parse_options()
    if (smallest := min(arguments.rounds, arguments.joins, arguments.burst)) < 1:
        parser.error(f"{smallest} rounds, joins or handshakes: use at least 1")
    if arguments.client_of:
        run_handshakes(arguments.client_of, arguments.burst)
        return
    raise_descriptor_limit()
    # One client process can need more than the controller's 5 s to complete a burst of P-384 handshakes.
    os.environ[SCALE_VARIABLE] = "10"
    figures: dict[str, list[float]] = {}

    def record(name: str, figure: float) -> None:
        figures.setdefault(name, []).append(figure)

    with serving("--min-rank-start=1000000", "--max-rejects=0") as server:
        first, group = 0, find_key_exchange(server.port)
        for _ in range(arguments.rounds):
            for name, connect in (("clear", connect_plain), ("tls", connect_tls)):
                record(f"join {name}", joins(server, connect, arguments.joins, first))
                first += arguments.joins
            record("handshake", measure_bare_handshake(arguments.joins))
            idle = []
            for _ in range(300):
                started = time.perf_counter()
                join(server.port, connect_plain, first).close()
                idle.append((time.perf_counter() - started) * 1e3)
                first += 1
            record("idle", statistics.quantiles(idle, n=100)[98])
            elapsed = joins_under_load(server, arguments.burst, first)
            first += len(elapsed)
            record("loaded", statistics.quantiles(elapsed, n=100)[98])
            record("loaded, median", statistics.median(elapsed))
    with serving("--target-ranks=1") as server, connect_plain(server.port) as host:
        host.sendall(hello(0))
        client = SimulatedClient()
        while not any(isinstance(message, WorldFormed) for message in client.feed(host.recv(4096))):
            pass
        for _ in range(arguments.rounds):
            for name, connect in (("clear", connect_plain), ("tls", connect_tls)):
                cpu, wall = store(server, connect)
                record(f"query {name}", cpu)
                record(f"wall {name}", wall)
    print_header("plaintext")
    print_row("server CPU per join", figures["join tls"], figures["join clear"], "µs", "2.5 x")
    print_row(f"OpenSSL's handshake alone ({group})", figures["handshake"], None, "µs", "")
    print_row("server CPU per store query", figures["query tls"], figures["query clear"], "µs", "1.6 x")
    print_row("store query latency", figures["wall tls"], figures["wall clear"], "µs", "1.6 x")
    print_row(
        f"plaintext join during {arguments.burst} handshakes, p99; baseline: idle",
        figures["loaded"],
        figures["idle"],
        "ms",
        "30",
    )
    print_row("the same, median", figures["loaded, median"], None, "ms", "")


if __name__ == "__main__":
    main()
