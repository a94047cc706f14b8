"""Benchmark join latency, per-host cost, and controller startup and shutdown.

The controller and the baseline in ``peer.py`` run on loopback. Use their ratios to compare machines. On a shared
machine, CPU time is more stable than wall time.

In a burst, all hosts connect at once. Under the steady load, 32 clients each wait for a reply before they open
the next connection.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import select
import signal
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.figures import OURS
from benchmarks.revisions import add_against_option, export_trees, interleave
from benchmarks.shared import (
    HERE,
    ROOT,
    TIMEOUT_SECS,
    BenchmarkParser,
    Comparison,
    Server,
    close_all,
    connect_many,
    controller,
    hello,
    raise_descriptor_limit,
    run_server,
)
from flodl_tw.core.wire.framing import FRAME_MAGIC, HTTP_MAGICS
from flodl_tw.core.wire.negotiation import DEFAULT_OPTIONS
from flodl_tw.testing import SimulatedClient, make_hello

BASELINE = "bare Twisted"
STEADY_CLIENTS = 32
SETTLE_SECS = 0.2
"""Time for the controller's queued file writes, whose CPU time counts too."""
Replies = dict[socket.socket, bytes]
SteadyLoad = Callable[[int, list[bytes]], Replies]


@contextlib.contextmanager
def baseline(count: int) -> Iterator[Server]:
    """Run the baseline server for ``count`` hosts."""
    command = (sys.executable, HERE / "peer.py", "port", str(count))
    with tempfile.TemporaryDirectory() as directory, run_server(*command, directory=directory) as server:
        yield server


def count_frames(data: bytes) -> int:
    return data.count(FRAME_MAGIC)


def measure_burst(count: int, server: Server) -> tuple[float, float, float]:
    """Join ``count`` hosts at once. Return wall seconds, CPU microseconds per host and KiB per host."""
    cpu, memory = server.cpu_secs(), server.rss_kib()
    # An Accept and a WorldFormed.
    wall, sockets = connect_many(server.port, [hello(index) for index in range(count)], 2, count_frames)
    result = wall, (server.cpu_secs() - cpu) / count * 1e6, (server.rss_kib() - memory) / count
    reset_all(sockets)
    return result


def reset_all(sockets: list[socket.socket]) -> None:
    """Close with RST, because sockets in TIME_WAIT would use up the ports and slow the next measurement."""
    for sock in sockets:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        sock.close()


def send_greeting(port: int, greeting: bytes) -> socket.socket:
    sock = socket.socket()
    sock.settimeout(TIMEOUT_SECS)
    sock.connect(("127.0.0.1", port))
    sock.sendall(greeting)
    return sock


def receive(sock: socket.socket) -> bytes:
    if not (data := sock.recv(4096)):
        raise SystemExit("the server has closed a connection")
    return data


def join_with_epoll(port: int, greetings: list[bytes]) -> Replies:
    replies: Replies = {}
    waiting: dict[int, socket.socket] = {}
    with select.epoll() as poller:
        while len(replies) < len(greetings):
            while len(waiting) < STEADY_CLIENTS and (index := len(replies) + len(waiting)) < len(greetings):
                sock = send_greeting(port, greetings[index])
                waiting[sock.fileno()] = sock
                poller.register(sock, select.EPOLLIN | select.EPOLLONESHOT)
            if not (events := poller.poll(TIMEOUT_SECS, 1)):
                raise SystemExit(f"{len(waiting)} hosts got no reply in {TIMEOUT_SECS:g} s")
            sock = waiting.pop(events[0][0])
            replies[sock] = receive(sock)
    return replies


def join_with_threads(port: int, greetings: list[bytes]) -> Replies:
    def join(greeting: bytes) -> tuple[socket.socket, bytes]:
        sock = send_greeting(port, greeting)
        return sock, receive(sock)

    with ThreadPoolExecutor(STEADY_CLIENTS) as pool:
        return dict(pool.map(join, greetings))


STEADY_LOADS = {"epoll": join_with_epoll, "threads": join_with_threads}


def measure_steady(count: int, server: Server, load: SteadyLoad, token: bytes | None) -> tuple[float, float]:
    """Return the seconds until every host has its assignment, and the CPU microseconds per host."""
    greetings = [SimulatedClient(token=token).hello(make_hello(f"node-{index}")) for index in range(count)]
    cpu, started = server.cpu_secs(), time.perf_counter()
    replies = load(server.port, greetings)
    for sock in replies:
        # A refused host gets one frame and then EOF.
        while count_frames(replies[sock]) < 2:
            replies[sock] += receive(sock)
    wall = time.perf_counter() - started
    time.sleep(SETTLE_SECS)
    cost = (server.cpu_secs() - cpu) / count * 1e6
    reset_all(list(replies))
    return wall, cost


@contextlib.contextmanager
def admission_option(token: bytes | None) -> Iterator[str]:
    with tempfile.NamedTemporaryFile(buffering=0) as file:
        file.write((token or b"").hex().encode())
        yield f"--token-file={file.name}" if token else "--open-admission"


def measure_agent_burst(count: int, tree: Path) -> float:
    """Return the CPU microseconds per host with flodl-tw's own handshake: options and a token challenge."""
    token = secrets.token_bytes(16)
    clients = [SimulatedClient(token=token, proves=True) for _ in range(count)]
    hellos = [client.hello(make_hello(f"node-{index}", 8), DEFAULT_OPTIONS) for index, client in enumerate(clients)]
    with admission_option(token) as admission:
        options = (f"--target-ranks={8 * count}", f"--max-pending={4 * count}")
        with controller(*options, tree=tree, admission=admission) as server:
            cpu = server.cpu_secs()
            sockets = [socket.create_connection(("127.0.0.1", server.port), TIMEOUT_SECS) for _ in clients]
            for sock, greeting in zip(sockets, hellos, strict=True):
                sock.sendall(greeting)
            waiting = dict(zip(sockets, clients, strict=True))
            while waiting := {sock: client for sock, client in waiting.items() if client.envelope is None}:
                for sock, client in waiting.items():
                    client.feed(receive(sock))
                    if proof := client.take_output():
                        sock.sendall(proof)
            cost = (server.cpu_secs() - cpu) / count * 1e6
            reset_all(sockets)
            return cost


def measure_own_agents(count: int, tree: Path) -> float:
    """Run ``measure_agent_burst`` with the tree's own clients, because a controller refuses another protocol."""
    code = f"from benchmarks.join import Path, measure_agent_burst; print(measure_agent_burst({count}, Path.cwd()))"
    # The working directory precedes PYTHONPATH.
    environ = os.environ | {"PYTHONPATH": str(ROOT)}
    return float(subprocess.check_output((sys.executable, "-c", code), cwd=tree, env=environ))


def single_joins(server: Server, count: int, first: int = 0) -> list[float]:
    """Join hosts sequentially and return each latency in milliseconds."""
    elapsed = []
    sockets = []
    for index in range(first, first + count):
        bytes_out = hello(index)
        started = time.perf_counter()
        sock = socket.create_connection(("127.0.0.1", server.port))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.sendall(bytes_out)
        if FRAME_MAGIC not in sock.recv(4096):
            raise SystemExit("a host was refused")
        elapsed.append((time.perf_counter() - started) * 1e3)
        sockets.append(sock)
    close_all(sockets)
    return elapsed


def stuck_peers(port: int, count: int) -> list[socket.socket]:
    """Open connections that send nothing, a partial hello or partial HTTP headers."""
    parts = (b"", hello(0)[:40], HTTP_MAGICS[0] + b"/state.json HTTP/1.1\r\nHost: ")
    sockets = []
    for index in range(count):
        sock = socket.create_connection(("127.0.0.1", port))
        sock.sendall(parts[index % len(parts)])
        sockets.append(sock)
    return sockets


def stop_secs(*, reads: bool) -> float:
    """Return the seconds from SIGTERM to exit, with 100 joined hosts."""
    with controller("--start=hybrid", "--min-rank-start=100", "--after-run=hold") as server:
        sockets = []
        for index in range(100):
            sock = socket.socket()
            if not reads:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
            sock.connect(("127.0.0.1", server.port))
            sock.sendall(hello(index))
            sock.recv(4096)
            sockets.append(sock)
        if not reads:
            # Fill one peer's receive window with a response that it never reads.
            stuck = socket.socket()
            stuck.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
            stuck.connect(("127.0.0.1", server.port))
            stuck.sendall(b"GET /state.json HTTP/1.1\r\nHost: localhost\r\n\r\n")
            sockets.append(stuck)
            time.sleep(0.1)
        started = time.perf_counter()
        server.process.send_signal(signal.SIGTERM)
        if reads:
            poller = select.poll()
            for sock in sockets:
                poller.register(sock.fileno(), select.POLLIN)
            by_descriptor = {sock.fileno(): sock for sock in sockets}
            while by_descriptor:
                for descriptor, _ in poller.poll(1000):
                    if not by_descriptor[descriptor].recv(4096):
                        poller.unregister(descriptor)
                        by_descriptor.pop(descriptor).close()
        server.process.wait(10)
        elapsed = time.perf_counter() - started
        close_all(sockets)
        return elapsed


def find_free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as sock:
        return int(sock.getsockname()[1])


@contextlib.contextmanager
def start_server(
    name: str, trees: dict[str, Path], count: int, token: bytes | None = None, *, has_history: bool = False
) -> Iterator[Server]:
    # On port 0, the controller saves neither its run history nor its replay cache.
    port = find_free_port() if has_history else 0
    options = (f"--target-ranks={count}", f"--max-pending={4 * count}", f"--port={port}")
    with (
        admission_option(token) as admission,
        baseline(count) if name == BASELINE else controller(*options, tree=trees[name], admission=admission) as server,
    ):
        yield server


def compare_steady(table: Comparison, trees: dict[str, Path], count: int, rounds: int, load: SteadyLoad) -> None:
    """Measure the cheapest and the most expensive configuration."""
    for label, token in (("steady", None), ("steady, token and history", secrets.token_bytes(16))):
        for name in interleave([BASELINE, *trees], rounds):
            with start_server(name, trees, count, token, has_history=token is not None) as server:
                secs, cpu = measure_steady(count, server, load, token)
            table.add(f"{count:,} hosts, {label}: form the world", "s", name, secs)
            table.add(f"{count:,} hosts, {label}: CPU per host", "µs", name, cpu)


def compare_bursts(table: Comparison, trees: dict[str, Path], sizes: list[int], rounds: int) -> None:
    # Sizes alternate too, so that they can be compared with each other.
    for name in interleave([BASELINE, *trees], rounds):
        for count in sizes:
            with start_server(name, trees, count) as server:
                secs, cpu, memory = measure_burst(count, server)
            table.add("start to listening", "s", name, server.start_secs)
            table.add(f"{count:,} hosts: form the world", "s", name, secs)
            table.add(f"{count:,} hosts: CPU per host", "µs", name, cpu)
            if count == max(sizes):
                table.add(f"{count:,} hosts: memory per host", "KiB", name, memory)
        if name != BASELINE:
            cpu = measure_own_agents(min(sizes), trees[name])
            table.add(f"{min(sizes):,} agents with a token and 8 GPUs: CPU per host", "µs", name, cpu)


def compare_latency(table: Comparison, trees: dict[str, Path], rounds: int) -> None:
    for name in interleave([BASELINE, *trees], rounds):
        with start_server(name, trees, 10_000) as server:
            table.add("memory at startup", "MiB", name, server.rss_kib() / 1024)
            table.add("single join", "ms", name, statistics.median(single_joins(server, 300)))
            stuck = stuck_peers(server.port, 500)
            latency = statistics.median(single_joins(server, 300, 1000))
            table.add("single join with 500 stalled peers", "ms", name, latency)
            close_all(stuck)


def measure_stops(table: Comparison, rounds: int) -> None:
    for _ in range(rounds):
        table.add("SIGTERM to exit", "ms", OURS, stop_secs(reads=True) * 1e3)
        table.add("SIGTERM to exit with stalled peers", "ms", OURS, stop_secs(reads=False) * 1e3)


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --hosts=20 --steady-hosts=40")
    parser.add_argument("--rounds", type=int, default=3, metavar="N", help="samples per measurement")
    parser.add_argument("--hosts", default="1600,2000,8000,16000", metavar="N,...", help="hosts in each burst")
    parser.add_argument("--steady-hosts", type=int, default=2000, metavar="N", help="hosts in the steady load")
    parser.add_argument("--clients", choices=STEADY_LOADS, default="epoll", help="how the steady load's clients wait")
    parser.add_argument("--only-steady", action="store_true", help="measure only the steady load")
    add_against_option(parser)
    options = parser.parse_options()
    if not all(size.isdecimal() for size in options.hosts.split(",")):
        parser.error(f"--hosts {options.hosts}: expected integers separated by commas")
    sizes = [] if options.only_steady else [int(size) for size in options.hosts.split(",")]
    if (smallest := min(options.rounds, options.steady_hosts, *sizes)) < 1:
        parser.error(f"{smallest} hosts or rounds: use at least 1")
    if (largest := max([options.steady_hosts, *sizes])) + 100 > (limit := raise_descriptor_limit()):
        parser.error(f"{largest} hosts: the limit is {limit} open files; raise ulimit -Hn or use fewer hosts")
    table = Comparison()
    with export_trees(options.against) as trees:
        if not options.only_steady:
            # This goes first because a tree's first start also builds twistd's plugin cache.
            compare_latency(table, trees, options.rounds)
            compare_bursts(table, trees, sizes, options.rounds)
            measure_stops(table, options.rounds)
        compare_steady(table, trees, options.steady_hosts, options.rounds, STEADY_LOADS[options.clients])
    table.print()


if __name__ == "__main__":
    main()
