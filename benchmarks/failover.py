"""Failover: real DDP through controller kills and link resets, and the time for many hosts to resume."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from twisted.internet import reactor  # noqa: TID253  this script owns its process
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import deferLater, react
from twisted.protocols.policies import WrappingFactory
from twisted.protocols.portforward import ProxyFactory

from benchmarks.shared import HERE, TIMEOUT_SECS, BenchmarkParser, cpu_secs, memory, raise_descriptor_limit
from flodl_tw.agent.control.resumable_link import ResumableLink
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.core.tokens import TOKEN_VARIABLE
from flodl_tw.limits import Limits
from flodl_tw.net.connector import Connector
from flodl_tw.net.factory import QuietFactory
from flodl_tw.net.resolver import ThreadResolver
from flodl_tw.testing import make_hello
from tests.support.isolation import isolate_network

LOOPBACK = "127.0.0.1"
TOKEN = os.urandom(16)
RESUMED = "has resumed"


def find_free_port() -> int:
    """Return a port below the ephemeral range, where no client can take it while the controller is down."""
    lowest = int(Path("/proc/sys/net/ipv4/ip_local_port_range").read_text().split()[0])
    for port in random.sample(range(lowest // 2, lowest), 100):
        with contextlib.suppress(OSError), socket.create_server((LOOPBACK, port)):
            return port
    raise SystemExit("found no free port")


async def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"no progress for {TIMEOUT_SECS} s")
        await deferLater(reactor, 0.02)


class Job:
    """A directory with a controller that can be killed and restarted."""

    def __init__(self, stack: contextlib.ExitStack, ranks: int) -> None:
        self.stack, self.ranks, self.port = stack, ranks, find_free_port()
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        variables = {TOKEN_VARIABLE: TOKEN.hex(), "MASTER_PORT": str(find_free_port())}
        self.environ = {**os.environ, **variables, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}

    def spawn(self, log: str, *argv: object) -> subprocess.Popen[bytes]:
        with (self.directory / log).open("ab") as file:
            command = [sys.executable, "-m", "flodl_tw", *map(str, argv)]
            process = subprocess.Popen(command, cwd=self.directory, env=self.environ, stdout=file, stderr=file)
        self.stack.enter_context(process)
        self.stack.callback(process.kill)
        return process

    def read(self, log: str) -> str:
        return (self.directory / log).read_text()

    async def wait_for_log(self, log: str, text: str, count: int) -> None:
        await wait_until(lambda: self.read(log).count(text) >= count)

    async def start_controller(self) -> None:
        (self.directory / "port").unlink(missing_ok=True)
        self.controller = self.spawn(
            "controller.log",
            *("controller", f"--interface={LOOPBACK}", f"--port={self.port}", "--port-file=port", "--state-dir=state"),
            *("--resume-timeout=60", f"--target-ranks={self.ranks}", "--after-run=exit"),
            # All hosts share one address here.
            "--max-pending-per-host=4096",
        )
        await wait_until(lambda: (self.directory / "port").exists() or self.controller.poll())
        if self.controller.returncode:
            raise SystemExit(self.read("controller.log"))

    async def restart_controller(self) -> None:
        self.controller.kill()
        self.controller.wait()
        await self.start_controller()


@contextlib.contextmanager
def create_job(ranks: int) -> Iterator[Job]:
    with contextlib.ExitStack() as stack:
        yield Job(stack, ranks)


async def train(job: Job, python: str, faults: int, steps: int | None = None) -> dict[str, Any]:
    """Train through ``faults`` kills and as many resets, and return the result with the number of rank starts."""
    proxy = WrappingFactory(ProxyFactory(LOOPBACK, job.port))
    port = reactor.listenTCP(0, proxy, interface=LOOPBACK).getHost().port
    await job.start_controller()
    program = (python, HERE / "programs" / "failover_train.py", "stop", *([steps] if steps else ()))
    join = ("join", f"{LOOPBACK}:{port}", "--nproc=1", "--master-addr=rank0")
    agents = [job.spawn("agents.log", *join, f"--host={name}", "--", *program) for name in "ab"]
    await job.wait_for_log("agents.log", "] started", 2)
    rng, resumes = random.Random(0), 0
    for is_kill in rng.sample([True, False] * faults, 2 * faults):
        await deferLater(reactor, rng.uniform(0, 0.5))
        if is_kill:
            await job.restart_controller()
        else:
            rng.choice(list(proxy.protocols)).transport.abortConnection()
        resumes += 2 if is_kill else 1
        await job.wait_for_log("agents.log", RESUMED, resumes)
    if steps is None:
        (job.directory / "stop").touch()
    processes = (*agents, job.controller)
    await wait_until(lambda: all(process.poll() is not None for process in processes))
    output = job.read("agents.log")
    if any(process.returncode for process in processes):
        raise SystemExit(output + job.read("controller.log"))
    report = next(line for line in output.splitlines() if '"weights"' in line)
    return {**json.loads(report[report.index("{") :]), "starts": output.count("] started")}


async def measure_training(python: str, faults: int) -> None:
    with create_job(2) as job:
        result = await train(job, python, faults)
    with create_job(2) as job:
        reference = await train(job, python, 0, result["steps"])
    is_identical, restarts = result["weights"] == reference["weights"], result["starts"] - 2
    print(f"{faults} kills and {faults} resets in {result['steps']} steps: {restarts} rank restarts")
    print(f"weights identical to an undisturbed run: {is_identical}")
    if restarts or not is_identical:
        raise SystemExit(1)


async def measure_resume(job: Job, hosts: int) -> None:
    """Kill the controller of hosts that have the agent's real link, but no processes."""
    resumed: list[float] = []
    connector = Connector(
        *(reactor, LOOPBACK, job.port),
        attempts=1,
        connect_secs=5,
        log=lambda line: resumed.append(time.time()) if RESUMED in line else None,
        resolver=ThreadResolver(reactor),
    )
    guardian, links = Guardian(reactor, 30, {}), []
    await job.start_controller()
    for index in range(hosts):
        hello = make_hello(f"gpu-node-{index:05d}", 8)
        create = partial(ResumableLink, connector, guardian, Limits(), hello, TOKEN, 30)
        links.append(await connector.connect(QuietFactory(create)))
        links[-1].send_hello()
    await wait_until(lambda: all(link.has_lease for link in links))
    await job.restart_controller()
    startup = cpu_secs(job.controller.pid)
    await wait_until(lambda: len(resumed) >= hosts)
    secs = resumed[-1] - (job.directory / "port").stat().st_mtime
    cpu, rss = cpu_secs(job.controller.pid) - startup, memory(job.controller.pid)[0]
    size = next(job.directory.glob("state/*/record.jsonl")).stat().st_size
    print(f"| {hosts} | {secs:.2f} s | {startup:.2f} s | {cpu:.2f} s | {rss:.0f} MiB | {size // 1024} KiB |")
    await gatherResults([Deferred.fromCoroutine(link.shut_down(is_urgent=True)) for link in links])


async def measure(_: object, arguments: argparse.Namespace) -> None:
    if arguments.faults:
        await measure_training(arguments.torch_python, arguments.faults)
    print("| hosts | listening to last resume | startup CPU | resume CPU | RSS | record |\n" + "| --- " * 6 + "|")
    for hosts in arguments.hosts:
        with create_job(8 * hosts) as job:
            await measure_resume(job, hosts)


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--faults=1 --hosts=4")
    parser.add_argument("--faults", type=int, default=15, help="number of kills, and of resets")
    parser.add_argument("--hosts", type=int, nargs="*", default=[200, 2000], help="numbers of simulated hosts")
    parser.add_torch_option()
    arguments = parser.parse_options()
    isolate_network()
    raise_descriptor_limit()
    react(measure, [arguments])


if __name__ == "__main__":
    main()
