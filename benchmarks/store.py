"""Compare the controller's store with torch's libuv TCPStore and a minimal Twisted server.

Each server runs in its own process on loopback and gets the same raw-socket load in every round. With 64 clients the
load generator also limits throughput; CPU per query measures only the server.

The last rows replay the store traffic of a large NCCL job. Each rank connects, announces itself and fetches the unique
IDs of four groups. It then checks one absent key per second, as ProcessGroupNCCL's heartbeat monitor does.
"""

from __future__ import annotations

import contextlib
import math
import os
import select
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from twisted.internet.task import Clock

from benchmarks.shared import (
    ROOT,
    TIMEOUT_SECS,
    BenchmarkParser,
    Server,
    close_all,
    connect_many,
    controller,
    hello,
    print_header,
    print_row,
    raise_descriptor_limit,
    run_server,
)
from flodl_tw.core.formatting import format_count
from flodl_tw.core.store.wire import VALIDATE_MAGIC, Opcode
from flodl_tw.core.wire.messages import WorldFormed
from flodl_tw.mux.capacity import Capacity
from flodl_tw.testing import SimulatedClient

CONNECTIONS = 4096
LARGE = 8 * 1024 * 1024
WAKEUPS = 200
RANKS = 12_288
GROUP_SIZES = (8, 16, 128)
"""The sizes of an NCCL job's groups, besides the default group."""
UNIQUE_ID = bytes(128)
BATCH = 512
"""Ranks whose startup queries are in flight together."""
MAX_SECS = 40.0
"""No new round of the short measurements starts after this time."""
VALUE = b"x" * 20
SINK = bytearray(LARGE + 8)
UNITS = {
    "queries": ("/s", ""),
    "CPU per query": ("µs", "15"),
    "memory": ("MiB", ""),
    "8 MiB": ("ms", ""),
    "waiter": ("µs", ""),
    "handshakes": ("s", ""),
    "CPU at startup": ("s", "1.8 times torch"),
    "CPU while polling": ("% of a core", "1.8 times torch"),
}
"""Unit and target, keyed by a substring of the measurement name."""
TORCH_SERVER = """
import datetime, pathlib, socket, sys
import torch
import torch.distributed as dist

listener = socket.create_server(("127.0.0.1", 0))
minute = datetime.timedelta(seconds=60)
store = dist.TCPStore("127.0.0.1", listener.getsockname()[1], None, True, minute, wait_for_workers=False,
                      use_libuv=True, master_listen_fd=listener.detach())
pathlib.Path("version").write_text(torch.__version__)
pathlib.Path("part").write_text(str(store.port))
pathlib.Path("part").rename("port")
sys.stdin.read()
"""
BASELINE_SERVER = """
import pathlib
from twisted.internet import protocol, reactor

class Baseline(protocol.Protocol):
    reply = b"echo"

    def connectionMade(self):
        self.transport.setTcpNoDelay(True)

    def dataReceived(self, data):
        self.transport.write(self.reply)
        self.reply = b"\\0"

factory = protocol.Factory.forProtocol(Baseline)
port = reactor.listenTCP(0, factory, backlog=4096, interface="127.0.0.1")
pathlib.Path("part").write_text(str(port.getHost().port))
pathlib.Path("part").rename("port")
reactor.run()
"""

# Query encoding


def encode_bytes(value: bytes) -> bytes:
    """Encode a length-prefixed key or value."""
    return struct.pack("<Q", len(value)) + value


def ping(nonce: int) -> bytes:
    return struct.pack("<BI", Opcode.PING, nonce)


def put(key: bytes, value: bytes) -> bytes:
    return bytes([Opcode.SET]) + encode_bytes(key) + encode_bytes(value)


def get(key: bytes) -> bytes:
    return bytes([Opcode.GET]) + encode_bytes(key)


def add(key: bytes, amount: int) -> bytes:
    return bytes([Opcode.ADD]) + encode_bytes(key) + struct.pack("<q", amount)


def wait(key: bytes) -> bytes:
    return struct.pack("<BQ", Opcode.WAIT, 1) + encode_bytes(key)


def check(key: bytes) -> bytes:
    return struct.pack("<BQ", Opcode.CHECK, 1) + encode_bytes(key)


GREETING = struct.pack("<BI", Opcode.VALIDATE, VALIDATE_MAGIC) + ping(os.getpid())
"""The client handshake of torch 2.5 and later. The reply is four bytes."""
ECHO_BYTES = 4


# The servers


@dataclass
class Results:
    """One server's measurements for each round."""

    figures: dict[str, list[float]] = field(default_factory=dict)

    def record(self, name: str, figure: float) -> None:
        self.figures.setdefault(name, []).append(figure)


@contextlib.contextmanager
def our_store(tree: Path = ROOT) -> Iterator[Server]:
    """Run a controller and form a local world, so that the store admits loopback clients."""
    options = ("--target-ranks=1", "--interface=127.0.0.1")
    with controller(*options, tree=tree) as server, socket.create_connection(("127.0.0.1", server.port)) as host:
        host.settimeout(TIMEOUT_SECS)
        host.sendall(hello(0))
        client = SimulatedClient()
        while not any(isinstance(message, WorldFormed) for message in client.feed(host.recv(4096))):
            pass
        yield server


@contextlib.contextmanager
def torch_store(python: str) -> Iterator[tuple[Server, str]]:
    """Run torch's TCPStore on loopback. Yield the server and the torch version."""
    command = (python, "-I", "-W", "ignore", "-c", TORCH_SERVER)
    with (
        tempfile.TemporaryDirectory() as directory,
        Path(directory, "log").open("wb") as log,
        # The server exits when stdin closes.
        run_server(*command, directory=directory, stdin=subprocess.PIPE, stderr=log) as server,
    ):
        yield server, Path(directory, "version").read_text()


@contextlib.contextmanager
def baseline() -> Iterator[Server]:
    """Run a minimal Twisted server that replies to each query as to a successful WAIT."""
    command = (sys.executable, "-I", "-c", BASELINE_SERVER)
    with tempfile.TemporaryDirectory() as directory, run_server(*command, directory=directory) as server:
        yield server


# The load


def recv_some(sock: socket.socket) -> int:
    """Discard the available bytes and return their count. Exit on EOF."""
    taken = sock.recv_into(SINK)
    if not taken:
        raise SystemExit("the server has closed a connection")
    return taken


def recv_exactly(sock: socket.socket, size: int) -> None:
    """Read and discard ``size`` bytes."""
    while size > 0:
        size -= recv_some(sock)


def connect(port: int) -> socket.socket:
    """Connect and complete the store handshake."""
    sock = socket.create_connection(("127.0.0.1", port))
    sock.settimeout(TIMEOUT_SECS)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.sendall(GREETING)
    recv_exactly(sock, ECHO_BYTES)
    return sock


def connect_ranks(server: Server, count: int) -> tuple[float, list[socket.socket]]:
    """Complete ``count`` handshakes at once. Return the elapsed seconds and the sockets."""
    # torch's server looks up each client's name. For any address but 127.0.0.1, it would wait for a DNS server.
    return connect_many(server.port, [GREETING] * count, ECHO_BYTES, ports_per_address=count)


Step = tuple[tuple[bytes, ...], int]
"""Queries, sent separately as torch does, and the response size."""


def mixed(index: int) -> list[Step]:
    """Return steps that SET and GET a private key and ADD to a shared key."""
    key = b"/worker/%d/key" % index
    return [((put(key, VALUE), get(key)), 8 + len(VALUE)), ((add(b"/worker/shared", 1),), 8)]


def present(index: int) -> list[Step]:
    """Return a step that WAITs for an existing key."""
    return [((wait(b"/worker/%d/key" % index),), 1)]


Load = tuple[str, Callable[[int], list[Step]]]
"""A workload name and a function from client index to steps."""


class LoadClient:
    """A closed-loop client that repeats its steps."""

    def __init__(self, port: int, steps: list[Step]) -> None:
        self.sock = connect(port)
        self.sent = 0
        self._steps = steps
        self._next = 0
        self._left = 0

    def send_next(self) -> None:
        queries, self._left = self._steps[self._next]
        self._next = (self._next + 1) % len(self._steps)
        self.sent += len(queries)
        for query in queries:
            self.sock.send(query)

    def read_response(self) -> bool:
        """Read the available bytes and return whether the response is complete."""
        self._left -= recv_some(self.sock)
        return not self._left


def drive(server: Server, load_clients: list[LoadClient], seconds: float) -> tuple[float, float]:
    """Return queries per second and server CPU microseconds per query."""
    poller = select.epoll()
    by_descriptor = {client.sock.fileno(): client for client in load_clients}
    for descriptor in by_descriptor:
        poller.register(descriptor, select.EPOLLIN)
    cpu, started = server.cpu_secs(), time.perf_counter()
    for client in load_clients:
        client.send_next()
    waiting = len(load_clients)
    while waiting:
        events = poller.poll(TIMEOUT_SECS)
        if not events:
            raise SystemExit(f"{waiting} queries got no response after {TIMEOUT_SECS} s")
        more = time.perf_counter() - started < seconds
        for descriptor, _ in events:
            client = by_descriptor[descriptor]
            if not client.read_response():
                continue
            if more:
                client.send_next()
            else:
                waiting -= 1
    elapsed, sent = time.perf_counter() - started, sum(client.sent for client in load_clients)
    poller.close()
    return sent / elapsed, (server.cpu_secs() - cpu) / sent * 1e6


# Measurements


MIXED: Final = ("SET, GET, ADD", mixed)
PRESENT: Final = ("WAIT for an existing key", present)


def queries(server: Server, results: Results, clients: int, seconds: float, *loads: Load) -> None:
    """Run the workloads in order, on the same keys."""
    for name, steps in loads:
        load_clients = [LoadClient(server.port, steps(index)) for index in range(clients)]
        rate, cost = drive(server, load_clients, seconds)
        close_all([client.sock for client in load_clients])
        label = f"{name}, {format_count(clients, 'client')}"
        results.record(f"{label}: queries", rate)
        results.record(f"{label}: CPU per query", cost)


def large_value(server: Server, results: Results) -> None:
    """Measure SET and GET of a maximum-size value."""
    with connect(server.port) as sock:
        started = time.perf_counter()
        sock.sendall(put(b"/large", bytes(LARGE)) + ping(1))
        recv_exactly(sock, ECHO_BYTES)
        stored = time.perf_counter()
        sock.sendall(get(b"/large"))
        recv_exactly(sock, 8 + LARGE)
        results.record("SET of 8 MiB", (stored - started) * 1e3)
        results.record("GET of 8 MiB", (time.perf_counter() - stored) * 1e3)
        # Delete the key so that every round creates it.
        sock.sendall(bytes([Opcode.DELETE_KEY]) + encode_bytes(b"/large"))
        recv_exactly(sock, 8)


def wakeups(server: Server, results: Results, first: int) -> None:
    """Measure the latency from a SET to another client's WAIT response."""
    elapsed = []
    with connect(server.port) as waiter, connect(server.port) as setter:
        for number in range(first, first + WAKEUPS):
            key = b"/late/%d" % number
            # The PING reply confirms that the WAIT is registered.
            waiter.sendall(wait(key) + ping(number))
            recv_exactly(waiter, ECHO_BYTES)
            query = put(key, VALUE)
            started = time.perf_counter()
            setter.sendall(query)
            recv_exactly(waiter, 1)
            elapsed.append((time.perf_counter() - started) * 1e6)
    results.record("SET to waiter wake-up", statistics.median(elapsed))


def measure_burst(server: Server, results: Results, count: int) -> None:
    """Measure ``count`` concurrent handshakes."""
    elapsed, sockets = connect_ranks(server, count)
    close_all(sockets)
    results.record(f"{count} concurrent handshakes", elapsed)


def exchange(ranks: list[socket.socket], queries: list[bytes], size: int) -> None:
    """Send each rank's query, and read its response of ``size`` bytes."""
    for start in range(0, len(ranks), BATCH):
        batch = ranks[start : start + BATCH]
        for sock, query in zip(batch, queries[start : start + BATCH], strict=True):
            sock.sendall(query)
        for sock in batch:
            recv_exactly(sock, size)


def create_groups(ranks: list[socket.socket], attempt: int) -> None:
    """Announce the ranks, and pass each group's unique ID from its first rank to all of them."""
    exchange(ranks, [add(b"init/", 1)] * len(ranks), 8)
    for number, size in enumerate((len(ranks), *GROUP_SIZES)):
        keys = [b"/default_pg/%d-%d-%d//cuda//0" % (attempt, number, rank // size) for rank in range(len(ranks))]
        for sock, key in zip(ranks[::size], keys[::size], strict=True):
            sock.sendall(put(key, UNIQUE_ID))
        exchange(ranks, list(map(wait, keys)), 1)
        exchange(ranks, list(map(get, keys)), 8 + len(UNIQUE_ID))


def poll_key(server: Server, ranks: list[socket.socket], seconds: float) -> float:
    """Check a key once a second from each rank, evenly spread. Return the server's CPU, in percent of a core."""
    query, total = check(b"/default_pg/exception_dump"), math.ceil(seconds * len(ranks))
    by_descriptor = {sock.fileno(): sock for sock in ranks}
    with select.epoll() as poller:
        for descriptor in by_descriptor:
            poller.register(descriptor, select.EPOLLIN)
        sent = answered = 0
        cpu, started = server.cpu_secs(), time.perf_counter()
        while answered < total:
            elapsed = time.perf_counter() - started
            if elapsed > seconds + TIMEOUT_SECS:
                raise SystemExit(f"{total - answered} queries got no response after {TIMEOUT_SECS} s")
            # Like a real rank, each waits for its reply before it asks again.
            while sent < min(total, elapsed * len(ranks), answered + len(ranks)):
                ranks[sent % len(ranks)].send(query)
                sent += 1
            answered += sum(recv_some(by_descriptor[descriptor]) for descriptor, _ in poller.poll(0))
            time.sleep(0.0002)
        return 100 * (server.cpu_secs() - cpu) / (total / len(ranks))


def measure_job(server: Server, results: Results, count: int, seconds: float, attempt: int | None) -> None:
    """Measure the startup and the polling of an NCCL job. Without an ``attempt`` number, measure only the polling."""
    label, cpu = f"{count:,} NCCL ranks", server.cpu_secs()
    _, ranks = connect_ranks(server, count)
    for sock in ranks:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # Close with RST, or sockets in TIME_WAIT would use up the ephemeral ports.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        sock.settimeout(TIMEOUT_SECS)
    if attempt is not None:
        create_groups(ranks, attempt)
        results.record(f"{label}: CPU at startup", server.cpu_secs() - cpu)
    results.record(f"{label}: CPU while polling", poll_key(server, ranks, seconds))
    close_all(ranks)
    # The server answers this after it has handled the disconnects.
    connect(server.port).close()


def memory(server: Server, results: Results, count: int) -> None:
    """Measure memory when idle and with ``count`` connections. Call once, before any other load."""
    results.record("memory at startup", server.rss_kib() / 1024)
    _, sockets = connect_ranks(server, count)
    results.record(f"memory with {count} connections", server.rss_kib() / 1024)
    close_all(sockets)


def find_unit(name: str) -> tuple[str, str]:
    """Return a measurement's unit and target."""
    return next((entry for part, entry in UNITS.items() if part in name), ("", ""))


def table(ours: Results, torch: Results) -> None:
    """Print the comparison with torch."""
    for name, figures in ours.figures.items():
        unit, target = find_unit(name)
        print_row(name, figures, torch.figures.get(name), unit, target)


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --seconds=0.02 --connections=16 --ranks=32 --poll-seconds=0.1")
    parser.add_argument("--rounds", type=int, default=3, help="samples per figure")
    parser.add_argument("--seconds", type=float, default=0.5, help="how long each load lasts")
    parser.add_argument("--connections", type=int, default=CONNECTIONS, help="concurrent handshakes")
    parser.add_argument("--ranks", type=int, default=RANKS, help="ranks of the NCCL job")
    parser.add_argument("--poll-seconds", type=float, default=5, help="how long the NCCL ranks poll")
    parser.add_argument("--nccl-only", action="store_true", help="measure only the NCCL job")
    parser.add_torch_option()
    arguments = parser.parse_options()
    descriptors = raise_descriptor_limit()
    count = min(arguments.connections, descriptors - 100)
    if arguments.ranks > (max_ranks := Capacity.from_descriptor_limit(Clock(), descriptors).max_rank_connections):
        parser.error(f"--ranks {arguments.ranks}: {descriptors} descriptors allow {max_ranks}; raise ulimit -Hn")
    started = time.perf_counter()
    with contextlib.ExitStack() as stack:
        servers = [(stack.enter_context(our_store()), ours := Results())]
        server, version = stack.enter_context(torch_store(arguments.torch_python))
        servers.append((server, torch := Results()))
        print(f"Baseline: torch {version}.\n", flush=True)
        twisted, bare = stack.enter_context(baseline()), Results()
        for server, results in () if arguments.nccl_only else servers:
            memory(server, results, count)
        for number in range(0 if arguments.nccl_only else arguments.rounds):
            if number and time.perf_counter() - started > MAX_SECS:
                print(f"Time limit reached after {number} of {arguments.rounds} rounds.\n")
                break
            for server, results in servers:
                for clients in (1, 64):
                    queries(server, results, clients, arguments.seconds, MIXED, PRESENT)
                wakeups(server, results, number * WAKEUPS)
                large_value(server, results)
                measure_burst(server, results, count)
            for clients in (1, 64):
                queries(twisted, bare, clients, arguments.seconds, PRESENT)
        for number in range(arguments.rounds):
            for server, results in servers:
                measure_job(server, results, arguments.ranks, arguments.poll_seconds, number)
            measure_job(twisted, bare, arguments.ranks, arguments.poll_seconds, None)
    print_header("torch", "ratio to torch")
    table(ours, torch)
    print()
    print_header("bare Twisted", "ratio")
    for name, figures in bare.figures.items():
        if "CPU" in name:
            print_row(f"{name}; baseline: bare Twisted", ours.figures[name], figures, find_unit(name)[0], "")


if __name__ == "__main__":
    main()
