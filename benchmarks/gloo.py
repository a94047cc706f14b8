"""Replay the store traffic that creates one Gloo group, against the controller and against torch's TCPStore.

The queries are those that torch 2.16 sends. Each of N ranks stores its address, which has 154 + 8N bytes. It then sends
two WAITs and a GET for the address of every rank, each after the reply to the last, so the group takes 3N² queries.

The controller also has a host for every eight ranks, which sends heartbeats, and a client that polls state.json.
The benchmark fails if a host is lost.
"""

from __future__ import annotations

import json
import math
import select
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from itertools import chain

from benchmarks import shared, store
from benchmarks.figures import OURS
from benchmarks.shared import TIMEOUT_SECS, BenchmarkParser, Comparison, Server
from flodl_tw.limits import HEARTBEAT_SECS
from flodl_tw.testing import SimulatedClient

RANKS_PER_HOST = 8
POLL_SECS = 1.0


class Rank:
    """A client that takes each of its steps after the response to the last."""

    def __init__(self, port: int, steps: Iterator[store.Step]) -> None:
        self.sock = store.connect(port)
        # With a timeout, Python would call poll() before every read and write.
        self.sock.settimeout(None)
        self.unread_bytes = 0
        self._steps = steps

    def send_next(self) -> bool:
        """Send the next step's queries. Return False if there are none."""
        queries, self.unread_bytes = next(self._steps, ((), 0))
        for query in queries:
            self.sock.sendall(query)
        return bool(queries)


def list_steps(size: int) -> list[Iterator[store.Step]]:
    """Return the steps of each rank."""
    address = bytes(154 + 8 * size)
    keys = [b"/default_pg/0//cpu//0/%d" % rank for rank in range(size)]
    reads: list[store.Step] = []
    for key in keys:
        reads += [((store.wait(key),), 1)] * 2
        reads.append(((store.get(key),), 8 + len(address)))
    announce = ((store.add(b"init/", 1),), 8)
    # SET has no response, so it shares a step with the first WAIT.
    later_reads = reads[1:]
    return [chain([announce, ((store.put(key, address), store.wait(keys[0])), 1)], later_reads) for key in keys]


def create_group(port: int, size: int) -> None:
    ranks = [Rank(port, steps) for steps in list_steps(size)]
    unfinished = {rank.sock.fileno(): rank for rank in ranks}
    with select.epoll() as poller:
        for rank in ranks:
            poller.register(rank.sock, select.EPOLLIN)
            rank.send_next()
        while unfinished:
            events = poller.poll(TIMEOUT_SECS)
            if not events:
                raise SystemExit(f"{len(unfinished)} queries got no response after {TIMEOUT_SECS} s")
            for descriptor, _ in events:
                rank = unfinished[descriptor]
                rank.unread_bytes -= store.recv_some(rank.sock)
                if not rank.unread_bytes and not rank.send_next():
                    del unfinished[descriptor]
    shared.close_all([rank.sock for rank in ranks])


@contextmanager
def form_world(port: int, count: int) -> Iterator[dict[socket.socket, SimulatedClient]]:
    """Yield the connections of ``count`` hosts, once their world has formed."""
    hosts = {}
    for index in range(count):
        sock = socket.create_connection(("127.0.0.1", port), TIMEOUT_SECS)
        sock.sendall(shared.hello(index))
        hosts[sock] = SimulatedClient()
    for sock, client in hosts.items():
        while client.envelope is None:
            if not (data := sock.recv(65536)):
                raise SystemExit("the controller has refused a host")
            client.feed(data)
    yield hosts
    shared.close_all(list(hosts))


def time_state_request(port: int) -> float:
    """Return the seconds that state.json takes. Exit if the run has ended, as it does when a host is lost."""
    started = time.perf_counter()
    with closing(HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_SECS)) as connection:
        connection.request("GET", "/state.json")
        phase = json.load(connection.getresponse())["phase"]
    if phase != "training":
        raise SystemExit(f"the run is {phase}, not training")
    return time.perf_counter() - started


def watch_world(port: int, hosts: dict[socket.socket, SimulatedClient], done: threading.Event) -> float:
    """Send heartbeats and poll state.json until ``done`` is set. Return the seconds of the slowest response."""
    slowest = 0.0
    next_heartbeat = 0.0
    while True:
        if time.monotonic() >= next_heartbeat:
            next_heartbeat = time.monotonic() + HEARTBEAT_SECS
            for sock, client in hosts.items():
                sock.sendall(client.heartbeat())
        is_last = done.wait(POLL_SECS)
        slowest = max(slowest, time_state_request(port))
        if is_last:
            return slowest


def measure_group(server: Server, contender: str, size: int, table: Comparison) -> None:
    cpu = server.cpu_secs()
    started = time.perf_counter()
    create_group(server.port, size)
    table.add(f"{size:,} Gloo ranks: server CPU", "s", contender, server.cpu_secs() - cpu)
    table.add(f"{size:,} Gloo ranks: elapsed time", "s", contender, time.perf_counter() - started)


def measure_controller(size: int, table: Comparison) -> None:
    count = math.ceil(size / RANKS_PER_HOST)
    done = threading.Event()
    with (
        shared.controller(f"--target-ranks={count}") as server,
        form_world(server.port, count) as hosts,
        ThreadPoolExecutor() as threads,
    ):
        slowest = threads.submit(watch_world, server.port, hosts, done)
        try:
            measure_group(server, OURS, size, table)
        finally:
            done.set()
        table.add(f"{size:,} Gloo ranks: slowest state.json", "s", OURS, slowest.result())


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--ranks=16")
    parser.add_argument("--ranks", type=int, default=1024, help="ranks of the group")
    parser.add_argument("--rounds", type=int, default=1, help="samples per figure")
    parser.add_torch_option()
    options = parser.parse_options()
    shared.raise_descriptor_limit()
    table = Comparison()
    for _ in range(options.rounds):
        measure_controller(options.ranks, table)
        with store.torch_store(options.torch_python) as (server, version):
            print(f"Baseline: torch {version}.\n", flush=True)
            measure_group(server, "TCPStore", options.ranks, table)
    table.print()


if __name__ == "__main__":
    main()
