"""Benchmark agent startup time, rank launch latency and memory.

Real processes run on loopback, and each rank prints its start time. Each round also measures a baseline and torchrun.
"""

from __future__ import annotations

import contextlib
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from benchmarks.shared import TIMEOUT_SECS, BenchmarkParser, controller, cpu_secs, memory, print_header, print_row
from flodl_tw.core.json_fields import encode_json
from flodl_tw.core.wire.framing import JOIN_MAGIC, ZERO_KEY
from flodl_tw.core.wire.messages import Accept, WorldFormed, encode_join
from flodl_tw.testing import SimulatedClient, make_hello

SETTLE_SECS = 0.5
"""Time allowed for a joined agent to start its guardian before measuring."""
LOCAL_RANKS = 8
SALT = bytes(range(16))
AGENT = Path(sys.executable).with_name("flodl-tw")
PYTHON = (sys.executable, "-S", "-E")
PRINT_TIME = (*PYTHON, "-c", "import time; print(time.time(), flush=True)")
PRINT_AND_SLEEP = (*PYTHON, "-c", "import time; print(time.time(), flush=True); time.sleep(300)")
BARE_SOCKET = """
import socket, sys
sock = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
sock.sendall(bytes.fromhex(sys.argv[2]))
sock.recv(1)
"""
BARE_TWISTED = """
import sys
from twisted.internet import reactor
from twisted.internet.protocol import ClientFactory, Protocol

class Baseline(Protocol):
    def connectionMade(self):
        self.transport.write(bytes.fromhex(sys.argv[2]))

reactor.connectTCP("127.0.0.1", int(sys.argv[1]), ClientFactory.forProtocol(Baseline))
reactor.run()
"""
TIME = re.compile(rb"\b[0-9]{10}\.[0-9]+")


@dataclass(frozen=True)
class Program:
    """A child process and its output file."""

    process: subprocess.Popen[bytes]
    output: Path

    def times(self) -> list[float]:
        """Return the timestamps printed by the ranks."""
        return [float(text) for text in TIME.findall(self.output.read_bytes())]

    def memory(self) -> tuple[float, float]:
        """Return RSS and PSS in MiB."""
        return memory(self.process.pid)

    def wait(self) -> None:
        """Wait for the process to exit, and kill it after 10 seconds."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.process.wait(10)
        self.process.kill()
        self.process.wait()


class ProcessGroup:
    """The child processes of one measurement."""

    def __init__(self, directory: str) -> None:
        self.directory = Path(directory)
        self.programs: list[Program] = []

    def start(self, *argv: str, env: dict[str, str] | None = None) -> Program:
        """Start a program whose output and errors go to a file."""
        output = self.directory / f"{len(self.programs)}.txt"
        with output.open("wb") as file:
            process = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=file, stderr=subprocess.STDOUT, cwd=self.directory, env=env
            )
        self.programs.append(Program(process, output))
        return self.programs[-1]

    def wait_for(self, condition: Callable[[], bool], what: str) -> None:
        """Poll until ``condition`` is true. Exit on a timeout or if a process fails."""
        deadline = time.monotonic() + TIMEOUT_SECS
        while not condition():
            failed = any(program.process.poll() for program in self.programs)
            if failed or time.monotonic() > deadline:
                output = b"\n".join(program.output.read_bytes()[-500:] for program in self.programs)
                raise SystemExit(
                    f"timeout or process failure while waiting for {what}:\n{output.decode(errors='replace')}"
                )
            time.sleep(0.01)

    def last_time(self, count: int) -> float:
        """Wait for ``count`` timestamps and return the latest."""
        self.wait_for(lambda: sum(len(program.times()) for program in self.programs) >= count, "output from every rank")
        return max(moment for program in self.programs for moment in program.times())


@contextlib.contextmanager
def process_group() -> Iterator[ProcessGroup]:
    """Yield a group whose processes are stopped on exit."""
    with tempfile.TemporaryDirectory() as directory:
        group = ProcessGroup(directory)
        try:
            yield group
        finally:
            for program in group.programs:
                program.process.terminate()
            for program in group.programs:
                program.wait()


@contextlib.contextmanager
def listen() -> Iterator[tuple[socket.socket, str]]:
    """Yield a listening socket and its port as a string."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(TIMEOUT_SECS)
        yield listener, str(listener.getsockname()[1])


def join_argv(port: str | int, *options: str, program: tuple[str, ...] = PRINT_TIME) -> list[str]:
    """Build an agent's command line."""
    return [str(AGENT), "join", f"127.0.0.1:{port}", *options, "--", *program]


# Agent startup


def first_bytes(argv: Callable[[str], list[str]], expected: int) -> tuple[float, float, float]:
    """Return the seconds until a command connects and sends ``expected`` bytes, and its RSS and PSS."""
    with listen() as (listener, port), process_group() as group:
        command = argv(port)
        started = time.perf_counter()
        program = group.start(*command)
        with listener.accept()[0] as sock:
            sock.settimeout(TIMEOUT_SECS)
            if expected and sock.recv(expected, socket.MSG_WAITALL) != JOIN_MAGIC[:expected]:
                raise SystemExit(f"command did not send the join magic: {command}")
            elapsed = time.perf_counter() - started
            resident, proportional = program.memory()
            # The process has no children yet, so it needs no graceful shutdown.
            program.process.kill()
        return elapsed, resident, proportional


def time_hello() -> tuple[float, float, float]:
    """Measure the agent's startup."""
    return first_bytes(lambda port: join_argv(port, "--nproc=1", program=("true",)), len(JOIN_MAGIC))


def time_baseline(script: str) -> tuple[float, float, float]:
    """Measure the startup of a script that only sends the channel magic."""
    return first_bytes(lambda port: [sys.executable, "-c", script, port, JOIN_MAGIC.hex()], len(JOIN_MAGIC))


# Rank launch


def bare_ranks(count: int) -> float:
    """Return the seconds needed to start ``count`` programs without an agent."""
    with process_group() as group:
        started = time.time()
        for _ in range(count):
            group.start(*PRINT_TIME)
        return group.last_time(count) - started


@contextlib.contextmanager
def joined_agents(count: int, ranks: int) -> Iterator[tuple[ProcessGroup, int]]:
    """Join ``count`` single-rank agents to a window that closes at ``ranks``. Yield them and the port."""
    with controller(f"--target-ranks={ranks}", f"--min-rank-start={ranks}") as server, process_group() as group:
        for index in range(count):
            group.start(*join_argv(server.port, "--nproc=1", f"--host=agent-{index}"))
        joined = f"joined 127.0.0.1:{server.port}".encode()
        for program in tuple(group.programs):
            group.wait_for(lambda output=program.output: joined in output.read_bytes(), "Accept")
        time.sleep(SETTLE_SECS)
        yield group, server.port


def hello_to_ranks(count: int) -> float:
    """Send the last hello and return the seconds until all ranks are running."""
    with joined_agents(count, count + 1) as (group, port), socket.create_connection(("127.0.0.1", port)) as sock:
        sock.settimeout(TIMEOUT_SECS)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        client = SimulatedClient()
        hello = client.hello(make_hello("last", gpus=(), libtorch="cpu"))
        started = time.time()
        sock.sendall(hello)
        while client.envelope is None:
            data = sock.recv(1 << 16)
            if not data:
                raise SystemExit("the simulated host was refused")
            client.feed(data)
        elapsed = group.last_time(count) - started
        sock.sendall(client.encode_exit(client.ranks[0]))
        return elapsed


def start_to_ranks(count: int) -> float:
    """Start the last agent and return the seconds until all ranks are running."""
    with joined_agents(count - 1, count) as (group, port):
        started = time.time()
        group.start(*join_argv(port, "--nproc=1", "--host=last"))
        return group.last_time(count) - started


def formed_bytes(port: str) -> bytes:
    """Encode a WorldFormed message for a single host."""
    envelope = {
        "controller": {"host": "127.0.0.1", "port": int(port)},
        "world_size": LOCAL_RANKS,
        "num_workers": 1,
        "worker": {
            "host": "agent",
            "ranks": list(range(LOCAL_RANKS)),
            "local_devices": list(range(LOCAL_RANKS)),
            "nccl_socket_ifname": "",
            "path": "",
        },
        "salt": SALT.hex(),
        "flodl_tw": {"group_rank": 0, "group_world_size": 1, "run_id": "benchmark"},
    }
    return encode_join(SALT, 4, WorldFormed(encode_json(envelope).encode().hex()))


def find_guardian(agent: int) -> int:
    """Return the PID of the agent's guardian."""
    for child in Path(f"/proc/{agent}/task/{agent}/children").read_text().split():
        if b"guardian.py" in Path(f"/proc/{child}/cmdline").read_bytes():
            return int(child)
    raise SystemExit("the agent has no guardian")


def formed_to_ranks() -> tuple[float, tuple[float, float], tuple[float, float]]:
    """Return the seconds from WorldFormed until all ranks run, and the agent's and guardian's memory."""
    with listen() as (listener, port), process_group() as group:
        options = (f"--nproc={LOCAL_RANKS}", "--host=agent")
        agent = group.start(*join_argv(port, *options, program=PRINT_AND_SLEEP))
        with listener.accept()[0] as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.sendall(encode_join(ZERO_KEY, 4, Accept(tuple(range(LOCAL_RANKS)), SALT.hex(), 600)))
            group.wait_for(lambda: b"joined" in agent.output.read_bytes(), "Accept")
            time.sleep(SETTLE_SECS)
            formed = formed_bytes(port)
            started = time.time()
            sock.sendall(formed)
            elapsed = group.last_time(LOCAL_RANKS) - started
            time.sleep(SETTLE_SECS)
            found = elapsed, agent.memory(), memory(find_guardian(agent.process.pid))
            agent.process.terminate()
            agent.wait()
            return found


# torchrun


class Torchrun:
    """A launcher of single-rank torchrun agents."""

    def __init__(self, python: str) -> None:
        self._command = [python, "-m", "torch.distributed.run", "--local-addr=127.0.0.1"]

    def argv(
        self, port: str, count: int, *more: str, hosts_store: bool, program: tuple[str, ...] = PRINT_TIME
    ) -> list[str]:
        """Build one agent's command line."""
        options = ("--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=benchmark")
        conf = f"--rdzv-conf=is_host={int(hosts_store)}"
        fixed = (f"--nnodes={count}", "--nproc-per-node=1", *options, conf)
        return [*self._command, *fixed, *more, "--no-python", *program]

    def to_connection(self) -> tuple[float, float, float]:
        """Return the seconds until torchrun connects, and its RSS and PSS."""
        return first_bytes(lambda port: self.argv(port, 2, hosts_store=False), 0)

    def start_to_ranks(self, count: int) -> float:
        """Start the last agent and return the seconds until all ranks are running."""
        with listen() as (_, port):
            pass
        with process_group() as group:
            for index in range(count - 1):
                group.start(*self.argv(port, count, hosts_store=not index))
            self._wait_until_idle(group)
            started = time.time()
            group.start(*self.argv(port, count, hosts_store=False))
            return group.last_time(count) - started

    def _wait_until_idle(self, group: ProcessGroup) -> None:
        """Wait for CPU usage to stop rising, because torchrun does not log when it is ready."""
        used = [-1.0]

        def idle() -> bool:
            time.sleep(1)
            before, used[0] = used[0], sum(cpu_secs(program.process.pid) for program in group.programs)
            return 1 < used[0] < before + 0.1 * len(group.programs)

        group.wait_for(idle, "torchrun to become idle")


# Reports


def differences(ours: list[float], peer: list[float]) -> list[float]:
    return [a - b for a, b in zip(ours, peer, strict=True)]


def hello_table(rounds: int, peer: Torchrun) -> None:
    """Report agent startup time and memory."""
    time_hello(), time_baseline(BARE_TWISTED)  # bytecode
    ours, twisted, bare, torch = [], [], [], []
    for _ in range(rounds):
        ours.append(time_hello())
        twisted.append(time_baseline(BARE_TWISTED))
        bare.append(time_baseline(BARE_SOCKET))
        torch.append(peer.to_connection())
    for position, (name, unit, target) in enumerate(
        (("start to first connection", "s", "0.3"), ("RSS at hello", "MiB", "40"), ("PSS at hello", "MiB", ""))
    ):
        values, baseline = [each[position] for each in ours], [each[position] for each in twisted]
        print_row(f"{name}; baseline: bare Twisted", values, baseline, unit, target)
        print_row(f"{name}; baseline: a bare socket", values, [each[position] for each in bare], unit, "")
        print_row(f"{name}; baseline: torchrun", values, [each[position] for each in torch], unit, "")


def world_table(rounds: int, agents: list[int]) -> None:
    """Report rank launch latency for each number of agents."""
    for count in agents:
        ours, baseline = [], []
        for _ in range(rounds):
            ours.append(hello_to_ranks(count) * 1e3)
            baseline.append(bare_ranks(count) * 1e3)
        print_row(f"last hello to the last rank, {count} agents", ours, baseline, "ms", "")
        print_row(f"… excluding program startup, {count} agents", differences(ours, baseline), None, "ms", "50")


def local_table(rounds: int) -> None:
    """Report launch latency and memory for one agent with several ranks."""
    results, baseline = [], []
    for _ in range(rounds):
        results.append(formed_to_ranks())
        baseline.append(bare_ranks(LOCAL_RANKS) * 1e3)
    ours = [elapsed * 1e3 for elapsed, _, _ in results]
    print_row(f"WorldFormed to {LOCAL_RANKS} ranks of one agent", ours, baseline, "ms", "")
    print_row("… excluding program startup", differences(ours, baseline), None, "ms", "50")
    for position, kind in enumerate(("resident", "proportional")):
        print_row(
            f"agent with {LOCAL_RANKS} ranks, {kind} memory", [each[1][position] for each in results], None, "MiB", ""
        )
        print_row(f"its guardian, {kind} memory", [each[2][position] for each in results], None, "MiB", "")


def torchrun_table(rounds: int, peer: Torchrun, counts: list[int]) -> None:
    """Compare launch latency with torchrun."""
    for count in counts:
        ours, torch = [], []
        for _ in range(rounds):
            ours.append(start_to_ranks(count))
            torch.append(peer.start_to_ranks(count))
        print_row(f"last agent's start to the last rank, {count} agents; baseline: torchrun", ours, torch, "s", "")


def main() -> None:
    # Importing the test suite needs Hypothesis, which the modules that import this one do not.
    from tests.support.isolation import isolate_network

    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --agents=2 --peers=2")
    parser.add_argument("--rounds", type=int, default=3, help="samples per figure")
    parser.add_argument("--agents", type=int, nargs="+", default=[2, 4, 8, 16], help="world sizes")
    parser.add_argument("--peers", type=int, nargs="+", default=[2, 4], help="world sizes to compare with torchrun")
    parser.add_torch_option()
    arguments = parser.parse_options()
    isolate_network()
    peer = Torchrun(arguments.torch_python)
    print_header()
    hello_table(arguments.rounds, peer)
    world_table(arguments.rounds, arguments.agents)
    local_table(arguments.rounds)
    torchrun_table(arguments.rounds, peer, arguments.peers)


if __name__ == "__main__":
    main()
