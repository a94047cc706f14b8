"""Benchmark goodput: checkpointed DDP steps per wall second under crashes, a killed agent and hangs.

Each launcher runs the same two-host gloo program under the same seeded schedule, timed from its first checkpoint.
A fault waits until the launcher has recovered from the previous one. A killed agent is replaced immediately.

To be fair to torchrun, the agent with its store is never killed, its rendezvous is tuned for quick recovery, and each
round gets a fresh store. Hangs come last, because the default timeout of 30 minutes outlasts the measurement; that
row therefore depends mostly on when the first hang occurs.

usage: goodput.py [--secs N] [--seed N] [--faults N] [--hang-timeout N] [--torch-python PATH]
"""

from __future__ import annotations

import argparse
import os
import random
import re
import signal
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass

from benchmarks.agent import ProcessGroup, Torchrun, find_torchrun, join_argv, listen, process_group
from benchmarks.figures import OURS
from benchmarks.shared import HERE, Comparison, controller

HOSTS = 2
RESTARTS = "--max-restarts=1000"
SAVED = re.compile(rb"saved step ([0-9]+) in process ([0-9]+)\.")


@dataclass(frozen=True)
class Fault:
    secs: float
    kind: str
    host: int


@dataclass(frozen=True)
class Result:
    steps: int
    recovery_secs: list[float]
    """For each fault that the job survived, the time until the next round's first checkpoint."""


def create_schedule(seed: int, secs: float, count: int) -> list[Fault]:
    """Spread ``count`` faults of each kind over the measurement."""
    generator = random.Random(seed)
    kinds = generator.sample(["crash", "kill"] * count, 2 * count) + ["hang"] * count
    slot = secs / len(kinds)
    return [
        Fault((index + generator.uniform(0.05, 0.25)) * slot, kind, 1 if kind == "kill" else generator.randrange(HOSTS))
        for index, kind in enumerate(kinds)
    ]


def read_progress(group: ProcessGroup) -> tuple[int, int]:
    """Return the last checkpointed step and the number of rounds that saved a checkpoint."""
    saved = [match for program in group.programs for match in SAVED.findall(program.output.read_bytes())]
    return max((int(step) for step, _ in saved), default=0), len({pid for _, pid in saved})


def measure(argv: Callable[[int], list[str]], schedule: list[Fault], secs: float, **variables: str) -> Result:
    """Run one agent per host under the schedule, and restart any agent that exits."""
    environ = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", **variables}
    with process_group() as group:
        agents = [group.start(*argv(host), env=environ) for host in range(HOSTS)]
        directory = agents[0].output.parent
        group.wait_for(lambda: read_progress(group)[0] > 0, "the first checkpoint")
        first_step, rounds_before = read_progress(group)
        started, pending = time.monotonic(), list(schedule)
        recoveries: list[float] = []
        failed_at: float | None = None
        while (now := time.monotonic() - started) < secs:
            _, rounds = read_progress(group)
            if failed_at is not None and rounds > rounds_before:
                recoveries.append(now - failed_at)
                failed_at = None
            if failed_at is None and pending and now >= pending[0].secs:
                fault, failed_at, rounds_before = pending.pop(0), now, rounds
                if fault.kind == "kill":
                    # Stop the agent first, so that it cannot report its rank's death.
                    agents[fault.host].process.send_signal(signal.SIGSTOP)
                    os.kill(int((directory / f"pid-{fault.host}").read_text()), signal.SIGKILL)
                    agents[fault.host].process.kill()
                else:
                    (directory / f"fault-{fault.host}.{fault.kind}").touch()
            for host, agent in enumerate(agents):
                if agent.process.poll() is not None:
                    agents[host] = group.start(*argv(host), env=environ)
            time.sleep(0.1)
        return Result(read_progress(group)[0] - first_step, recoveries)


def build_program(python: str, host: int, timeout: float = 0) -> tuple[str, ...]:
    return (os.path.abspath(python), str(HERE.absolute() / "programs" / "goodput_train.py"), str(host), str(timeout))


def measure_ours(python: str, schedule: list[Fault], secs: float, timeout: int) -> Result:
    options = (f"--target-ranks={HOSTS}", f"--min-rank-start={HOSTS}", RESTARTS, f"--hang-timeout={timeout}")
    with controller(*options) as server:

        def argv(host: int) -> list[str]:
            return join_argv(server.port, "--nproc=1", f"--host=host-{host}", program=build_program(python, host))

        return measure(argv, schedule, secs)


def measure_torchrun(peer: Torchrun, python: str, schedule: list[Fault], secs: float, timeout: int) -> Result:
    with listen() as (_, port):
        pass

    def argv(host: int) -> list[str]:
        tuning = f"--rdzv-conf=is_host={int(not host)},keep_alive_interval=1,last_call_timeout=1"
        program = build_program(python, host, timeout)
        return peer.argv(port, HOSTS, RESTARTS, tuning, "--local-addr=127.0.0.1", hosts_store=not host, program=program)

    return measure(argv, schedule, secs, TORCH_DISABLE_SHARE_RDZV_TCP_STORE="1")


def add_result(table: Comparison, name: str, result: Result, schedule: list[Fault], secs: float) -> None:
    table.add("checkpointed steps", "/s", name, result.steps / secs)
    for fault, recovery_secs in zip(schedule, result.recovery_secs, strict=False):
        table.add(f"{fault.kind} to next checkpoint", "s", name, recovery_secs)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--secs", type=float, default=66, help="duration per launcher")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--faults", type=int, default=1, help="faults of each kind")
    parser.add_argument("--hang-timeout", type=int, default=5)
    parser.add_argument("--torch-python", metavar="PATH", default=sys.executable, help="an interpreter that has torch")
    arguments = parser.parse_args()
    python, secs, timeout = arguments.torch_python, arguments.secs, arguments.hang_timeout
    peer = find_torchrun(python)
    if peer is None:
        raise SystemExit(f"{python} has no torch: pass --torch-python")
    schedule = create_schedule(arguments.seed, secs, arguments.faults)
    print("Faults:", ", ".join(f"{fault.kind} on host {fault.host} at {fault.secs:.0f} s" for fault in schedule))
    table = Comparison()
    add_result(table, OURS, measure_ours(python, schedule, secs, timeout), schedule, secs)
    for label, collective_timeout in ((f"{timeout} s", timeout), ("default", 0)):
        result = measure_torchrun(peer, python, schedule, secs, collective_timeout)
        add_result(table, f"torchrun, {label} timeout", result, schedule, secs)
    table.print()


if __name__ == "__main__":
    main()
