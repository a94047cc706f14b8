"""Benchmark monitoring overhead: join latency, memory per event listener and HTTP throughput.

Monitoring clients run in a separate process on loopback. Each scraper fetches three documents per second. Join latency
is measured from the scheduled start time, to avoid coordinated omission.
"""

from __future__ import annotations

import argparse
import importlib.util
import json
import select
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks.shared import (
    BenchmarkParser,
    Server,
    close_all,
    connect_many,
    controller,
    print_header,
    print_row,
    raise_descriptor_limit,
    run_server,
)
from benchmarks.tls import connect_plain, join
from flodl_tw.util.files import write_atomically

SCRAPERS = 50
LISTENERS = 100
MEMORY_LISTENERS = 500
DOCUMENTS = ("/metrics", "/state.json", "/run.json")
LISTEN = b"GET /events?since=0 HTTP/1.1\r\nHost: localhost\r\n\r\n"
REQUESTS = 2000
CONCURRENCY = 32


def fetch(port: int, path: str) -> bytes:
    """Return the raw HTTP response for ``path``."""
    with connect_plain(port) as sock:
        sock.sendall(f"GET {path} HTTP/1.0\r\n\r\n".encode())
        return b"".join(iter(lambda: sock.recv(1 << 16), b""))


# Monitoring process


def scrape(port: int, index: int, bodies: dict[str, list[int]]) -> None:
    """Fetch each document once per second and record the hash of its body."""
    due = time.monotonic() + index / SCRAPERS
    while True:
        time.sleep(max(0.0, due - time.monotonic()))
        for path in DOCUMENTS:
            bodies[path].append(hash(fetch(port, path).partition(b"\r\n\r\n")[2]))
        due = max(due + 1, time.monotonic())


def listen(port: int) -> None:
    """Open the event streams and discard their data."""
    _, sockets = connect_many(port, [LISTEN] * LISTENERS, 1)
    while True:
        for sock in select.select(sockets, [], [])[0]:
            sock.recv(1 << 16)


def watch(port: int) -> None:
    """Run the clients until stdin closes, then print total and distinct response counts per path."""
    bodies: dict[str, list[int]] = {path: [] for path in DOCUMENTS}
    threading.Thread(target=listen, args=(port,), daemon=True).start()
    for index in range(SCRAPERS):
        threading.Thread(target=scrape, args=(port, index, bodies), daemon=True).start()
    time.sleep(1)
    print("ready", flush=True)
    sys.stdin.read()
    print(json.dumps({path: [len(seen), len(set(seen))] for path, seen in bodies.items()}), flush=True)


# Joins


def measure_joins(server: Server, count: int, join_rate: int) -> tuple[float, float, float]:
    """Return the p99 join latency in wall and server CPU milliseconds, and the server's CPU percentage."""
    walls, cpus = [], []
    started, used = time.perf_counter(), server.cpu_secs()

    def host(index: int, cpu: float) -> socket.socket:
        sock = join(server.port, connect_plain, index)
        cpus.append((server.cpu_secs() - cpu) * 1e3)
        walls.append((time.perf_counter() - started - index / join_rate) * 1e3)
        return sock

    with ThreadPoolExecutor(CONCURRENCY) as pool:
        hosts = []
        for index in range(count):
            time.sleep(max(0.0, started + index / join_rate - time.perf_counter()))
            hosts.append(pool.submit(host, index, server.cpu_secs()))
    share = (server.cpu_secs() - used) / (time.perf_counter() - started) * 100
    close_all([each.result() for each in hosts])
    return p99(walls), p99(cpus), share


def p99(values: list[float]) -> float:
    return statistics.quantiles(values, n=100)[98]


def measure_monitored_joins(count: int, join_rate: int) -> tuple[tuple[float, float, float], dict[str, float]]:
    """Measure joins under monitoring load, and the renders per change of each document."""
    command = (sys.executable, "-m", "benchmarks.observe", "--watch")
    with (
        controller("--min-rank-start=1000000") as server,
        subprocess.Popen((*command, str(server.port)), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as watchers,
    ):
        assert watchers.stdout is not None
        watchers.stdout.readline()
        started = time.perf_counter()
        joined = measure_joins(server, count, join_rate)
        # Include the clients' warm-up time.
        secs = time.perf_counter() - started + 2
        seen = json.loads(watchers.communicate()[0])
    print(f"total and distinct responses in {secs:.0f} s: {seen}", file=sys.stderr)
    changes = {"/metrics": secs, "/state.json": count + secs, "/run.json": count + secs}
    return joined, {path: seen[path][1] / changes[path] for path in DOCUMENTS}


def listener_kib() -> float:
    """Return the KiB used per event listener after 100 hosts have joined."""
    with controller("--min-rank-start=1000000") as server:
        hosts = [join(server.port, connect_plain, index) for index in range(100)]
        _, first = connect_many(server.port, [LISTEN], 10_000)
        before = server.rss_kib()
        _, sockets = connect_many(server.port, [LISTEN] * MEMORY_LISTENERS, 10_000)
        cost = (server.rss_kib() - before) / MEMORY_LISTENERS
        close_all(hosts + first + sockets)
        return cost


# HTTP throughput


def serve(kind: str) -> None:
    """Serve the file ``body`` with aiohttp or twisted.web."""
    body = Path("body").read_bytes()
    listener = socket.create_server(("127.0.0.1", 0), backlog=4096)
    port = f"{listener.getsockname()[1]}\n"
    if kind == "aiohttp":
        from aiohttp import web

        async def state(request: web.Request) -> web.Response:
            return web.Response(body=body, content_type="application/json")

        app = web.Application()
        app.router.add_get("/state.json", state)
        write_atomically(Path("port"), port)
        web.run_app(app, sock=listener, print=None, access_log=None, backlog=4096)
    else:
        from twisted.internet import reactor
        from twisted.web.resource import Resource
        from twisted.web.server import Site
        from twisted.web.static import Data

        root = Resource()
        root.putChild(b"state.json", Data(body, "application/json"))
        listener.setblocking(False)
        reactor.adoptStreamPort(listener.fileno(), socket.AF_INET, Site(root))
        write_atomically(Path("port"), port)
        reactor.run()


def requests(server: Server) -> tuple[float, float]:
    """Return requests per second and server CPU microseconds per request."""
    expected = len(fetch(server.port, "/state.json"))
    cpu, elapsed = server.cpu_secs(), 0.0
    for _ in range(REQUESTS // CONCURRENCY):
        wall, sockets = connect_many(server.port, [b"GET /state.json HTTP/1.0\r\n\r\n"] * CONCURRENCY, expected)
        elapsed += wall
        close_all(sockets)
    count = REQUESTS // CONCURRENCY * CONCURRENCY
    return count / elapsed, (server.cpu_secs() - cpu) / count * 1e6


def servers(kinds: list[str]) -> Iterator[tuple[float, float]]:
    """Measure a controller with 100 hosts, then each baseline serving the same response."""
    with controller("--target-ranks=100", "--min-rank-start=100") as server, tempfile.TemporaryDirectory() as directory:
        hosts = [join(server.port, connect_plain, index) for index in range(100)]
        yield requests(server)
        Path(directory, "body").write_bytes(fetch(server.port, "/state.json").partition(b"\r\n\r\n")[2])
        close_all(hosts)
        for kind in kinds:
            Path(directory, "port").unlink(missing_ok=True)
            with run_server(sys.executable, "-m", "benchmarks.observe", "--serve", kind, directory=directory) as other:
                yield requests(other)


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --hosts=20")
    parser.add_argument("--rounds", type=int, default=3, help="samples per figure")
    parser.add_argument("--hosts", type=int, default=2000, help="simulated hosts")
    parser.add_argument("--join-rate", "--a-second", type=int, default=200, help="joins per second")
    parser.add_argument("--watch", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    arguments = parser.parse_options()
    raise_descriptor_limit()
    if arguments.watch:
        watch(arguments.watch)
        return
    if arguments.serve:
        serve(arguments.serve)
        return
    rounds = range(arguments.rounds)
    print_header()
    unmonitored, watched = [], []
    for _ in rounds:
        with controller("--min-rank-start=1000000") as server:
            unmonitored.append(measure_joins(server, arguments.hosts, arguments.join_rate))
        watched.append(measure_monitored_joins(arguments.hosts, arguments.join_rate))
    columns = (
        ("join p99, wall", "ms", "50"),
        ("join p99, server CPU", "ms", "50"),
        ("server CPU usage", "%", ""),
    )
    for position, (name, unit, target) in enumerate(columns):
        baseline = [joined[position] for joined in unmonitored]
        print_row(f"{name}; baseline: unmonitored", [joined[position] for joined, _ in watched], baseline, unit, target)
    for path in DOCUMENTS:
        print_row(f"`{path}`: renders per change", [rendered[path] for _, rendered in watched], None, "", "1")
    print_row(f"memory per listener, {MEMORY_LISTENERS} listeners", [listener_kib() for _ in rounds], None, "KiB", "15")
    kinds = ["twisted.web", *(["aiohttp"] if importlib.util.find_spec("aiohttp") else [])]
    found = [list(servers(kinds)) for _ in rounds]
    for position, kind in enumerate(kinds, 1):
        for column, (name, unit) in enumerate((("requests per second", ""), ("server CPU per request", "µs"))):
            ours, theirs = ([each[server][column] for each in found] for server in (0, position))
            print_row(f"`/state.json`: {name}; baseline: {kind}", ours, theirs, unit, "")
    if "aiohttp" not in kinds:
        print("\nSkipped the aiohttp comparison. To include it: pip install aiohttp.")


if __name__ == "__main__":
    main()
