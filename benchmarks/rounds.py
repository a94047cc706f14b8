"""Benchmark recovery from rank and agent failures.

Real agents and a controller run on loopback; the Ready measurements use simulated hosts. Ranks print a timestamp at
startup and on SIGTERM. torchrun uses c10d, and needs 260 MiB per agent.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from benchmarks.agent import (
    PYTHON,
    SETTLE_SECS,
    TIMEOUT_SECS,
    ProcessGroup,
    Program,
    Torchrun,
    bare_ranks,
    differences,
    join_argv,
    listen,
    process_group,
)
from benchmarks.shared import BenchmarkParser, controller, print_header, print_row
from flodl_tw.core.wire.extensions import CanRestart, Ready, RoundEnded
from flodl_tw.core.wire.messages import WorldFormed
from flodl_tw.testing import SimulatedClient, make_hello
from tests.support.isolation import isolate_network

RANK = """
import os, signal, time
def report(what):
    print(what, os.getpid(), time.time(), flush=True)
def end(number, frame):
    report("signaled")
    os._exit(0)
signal.signal(signal.SIGTERM, end)
report("started")
while True:
    signal.pause()
"""
PROGRAM = (*PYTHON, "-c", RANK)
LINE = re.compile(rb"(started|signaled) ([0-9]+) ([0-9]+\.[0-9]+)\r?\n")


@dataclass(frozen=True)
class Recovery:
    """Seconds from a failure until all surviving ranks got SIGTERM, and until all ranks restarted."""

    signaled: float
    restarted: float


def lines(group: ProcessGroup, event: bytes, since: float = 0) -> list[tuple[float, int]]:
    """Return the timestamp and PID of each occurrence of ``event``."""
    found = [match for program in group.programs for match in LINE.findall(program.output.read_bytes())]
    return sorted((float(moment), int(pid)) for name, pid, moment in found if name == event and float(moment) > since)


def inject_failure(group: ProcessGroup, count: int, kill: Callable[[], None]) -> Recovery:
    """Call ``kill`` and wait for ``count`` ranks to restart."""
    since = time.time()
    kill()
    group.wait_for(lambda: len(lines(group, b"started", since)) >= count, "next round")
    last_signal, last_run = lines(group, b"signaled", since)[-1][0], lines(group, b"started", since)[-1][0]
    # Let the agents finish processing rank output.
    time.sleep(SETTLE_SECS)
    return Recovery(last_signal - since, last_run - since)


def kill_rank(group: ProcessGroup, count: int) -> Recovery:
    """Kill the most recently started rank."""
    victim = lines(group, b"started")[-1][1]
    return inject_failure(group, count, lambda: os.kill(victim, signal.SIGKILL))


def kill_agent(group: ProcessGroup, count: int, agent: Program) -> Recovery:
    """Kill an agent and its rank, and wait for a spare to replace them."""
    _, rank = LINE.findall(agent.output.read_bytes())[-1][:2]

    def kill() -> None:
        agent.process.kill()
        with contextlib.suppress(ProcessLookupError):
            os.kill(int(rank), signal.SIGKILL)
        agent.process.wait()
        group.programs.remove(agent)

    return inject_failure(group, count, kill)


# flodl-tw


def rank_failures(count: int, rounds: int) -> list[Recovery]:
    """Measure successive rank failures, with one rank per agent."""
    options = (
        f"--target-ranks={count}",
        f"--min-rank-start={count}",
        f"--max-restarts={rounds}",
        "--restart-backoff=0",
    )
    with controller(*options) as server, process_group() as group:
        for index in range(count):
            group.start(*join_argv(server.port, "--nproc=1", f"--host=agent-{index}", program=PROGRAM))
        group.wait_for(lambda: len(lines(group, b"started")) == count, "output from every rank")
        time.sleep(SETTLE_SECS)
        return [kill_rank(group, count) for _ in range(rounds)]


def agent_failure(count: int) -> Recovery:
    """Measure an agent failure with a spare available."""
    options = (f"--target-ranks={count}", f"--min-rank-start={count}", "--max-restarts=1", "--spare-ranks=1")
    with controller(*options) as server, process_group() as group:
        for index in range(count + 1):
            group.start(*join_argv(server.port, "--nproc=1", f"--host=agent-{index}", program=PROGRAM))
        group.wait_for(lambda: len(lines(group, b"started")) == count, "output from every rank")
        joined = f"joined 127.0.0.1:{server.port}".encode()
        group.wait_for(lambda: all(joined in each.output.read_bytes() for each in group.programs), "spare")
        time.sleep(SETTLE_SECS)
        running = [each for each in group.programs if LINE.search(each.output.read_bytes())]
        return kill_agent(group, count, running[0])


# Simulated hosts


def expect(sock: socket.socket, client: SimulatedClient, kind: type, data: bytes = b"") -> None:
    """Read exactly one message and check its type."""
    messages = client.feed(data)
    while not messages:
        messages = client.feed(sock.recv(1 << 16))
    if [type(message) for message in messages] != [kind]:
        raise SystemExit(f"expected {kind.__name__}, received {messages!r}")


def ready_to_formed(count: int, rounds: int) -> list[float]:
    """Return the milliseconds from the last Ready to the last WorldFormed, for each round."""
    options = (
        f"--target-ranks={count}",
        f"--min-rank-start={count}",
        f"--max-restarts={rounds}",
        "--restart-backoff=0",
    )
    elapsed = []
    with controller(*options) as server:
        hosts = [(socket.create_connection(("127.0.0.1", server.port)), SimulatedClient()) for _ in range(count)]
        for index, (sock, client) in enumerate(hosts):
            sock.settimeout(TIMEOUT_SECS)
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.sendall(client.hello(make_hello(f"gpu-node-{index:05d}.cluster.example")))
            while not client.ranks:
                client.feed(sock.recv(1 << 16))
        while any(client.envelope is None for _, client in hosts):
            for sock, client in hosts:
                if client.envelope is None:
                    expect(sock, client, WorldFormed)
        for number in range(rounds):
            for sock, client in hosts:
                sock.sendall(client.encode_extension(CanRestart()))
            hosts[0][0].sendall(hosts[0][1].encode_exit(hosts[0][1].ranks[0], 1))
            for sock, client in hosts:
                expect(sock, client, RoundEnded)
            for sock, client in hosts[1:]:
                sock.sendall(client.encode_extension(Ready(number)))
            time.sleep(SETTLE_SECS)
            last = hosts[0][1].encode_extension(Ready(number))
            started = time.perf_counter()
            hosts[0][0].sendall(last)
            # Decode later, to exclude client work from the measurement.
            worlds = [sock.recv(1 << 16) for sock, _ in hosts]
            elapsed.append((time.perf_counter() - started) * 1e3)
            for (sock, client), world in zip(hosts, worlds, strict=True):
                expect(sock, client, WorldFormed, world)
        for sock, _ in hosts:
            sock.close()
    return elapsed


# torchrun


def torchrun_rank_failures(peer: Torchrun, count: int, rounds: int) -> list[Recovery]:
    """Measure successive rank failures under torchrun. The first agent hosts the store."""
    with listen() as (_, port):
        pass
    with process_group() as group:
        for index in range(count):
            group.start(*peer.argv(port, count, "--max-restarts=100", hosts_store=not index, program=PROGRAM))
        group.wait_for(lambda: len(lines(group, b"started")) >= count, "output from every rank")
        time.sleep(SETTLE_SECS)
        return [kill_rank(group, count) for _ in range(rounds)]


# Reports


def signaled(recoveries: Sequence[Recovery]) -> list[float]:
    return [recovery.signaled * 1e3 for recovery in recoveries]


def restarted(recoveries: Sequence[Recovery]) -> list[float]:
    return [recovery.restarted * 1e3 for recovery in recoveries]


def print_table(rounds: int, agents: int, peer: Torchrun) -> None:
    """Compare recovery time with torchrun, and with starting the same programs without an agent."""
    ours, theirs = rank_failures(agents, rounds), torchrun_rank_failures(peer, agents, rounds)
    baseline = [bare_ranks(agents) * 1e3 for _ in range(rounds)]
    print_row("rank failure to the last SIGTERM; baseline: torchrun", signaled(ours), signaled(theirs), "ms", "")
    for name, samples in (("torchrun", restarted(theirs)), ("no agent", baseline)):
        print_row(f"rank failure to all ranks restarted; baseline: {name}", restarted(ours), samples, "ms", "")
    killed = [agent_failure(agents) for _ in range(rounds)]
    for count, target in ((16, "20"), (128, "60")):
        name = f"last Ready to the last WorldFormed, {count} simulated hosts"
        print_row(name, ready_to_formed(count, rounds), None, "ms", target)
    print_row("killed agent replaced by a spare", restarted(killed), baseline, "ms", "")
    launch_times = differences(restarted(killed), signaled(killed))
    print_row(
        "… from the last SIGTERM, excluding program startup", differences(launch_times, baseline), None, "ms", "200"
    )


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --agents=2")
    parser.add_argument("--rounds", type=int, default=5, help="samples per figure")
    parser.add_argument("--agents", type=int, default=16, help="nodes, with one rank each")
    parser.add_torch_option()
    arguments = parser.parse_options()
    isolate_network()
    print_header()
    print_table(arguments.rounds, arguments.agents, Torchrun(arguments.torch_python))


if __name__ == "__main__":
    main()
