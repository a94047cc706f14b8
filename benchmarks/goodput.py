"""Measure the training time that examples/hf_trainer.py loses to faults under `flodl-tw launch` and torchrun.

Two nodes in network namespaces run one gloo rank each. A seed sets the order, steps and nodes of the faults:

  crash       A rank raises an exception.
  hang        A rank sleeps forever.
  preemption  The second node's launcher receives SIGTERM.
  lost-node   The second node loses power: it goes silent, and closes no connection.

A new node starts as soon as the old one's launcher has exited. There is no spare, and the first node is never lost,
because neither launcher survives that. A fault's cost is the time from it to the next fault's step, minus the time that
an undisturbed run under torchrun takes for those steps.

Both launchers keep their default heartbeat interval and timeout for a silent node. torchrun uses c10d, a new store for
each round, and the hang timeout as torch's collective timeout. `launch` has no restart backoff, which applies only to
faults less than a minute apart.

With --spares, an extra node with the same command line is waiting when a node is preempted or lost. Before each fault,
training is held, at no cost, until every launcher is idle: torchrun's spare in its rendezvous, and our fork servers
with their imports done. No spare waits during a crash or hang, because torchrun's would compete for a place and cause
further restarts.
"""

from __future__ import annotations

import argparse
import fcntl
import random
import re
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import IO, NamedTuple

from benchmarks.shared import HERE, LAUNCHERS, ROOT, BenchmarkParser, Comparison
from tests.support.network import SUBNET, Network, Process

KINDS = ("crash", "hang", "preemption", "lost-node")
NODE_FAULTS = ("preemption", "lost-node")
IDLE_LINES = {
    "warm": r"the fork server is ready.*transformers",
    "cold": r"joined .*; waiting",
    "torchrun": r"attempts to join the next round",
}
"""The line after which a waiting node has nothing left to do."""
SETTLE_SECS = 1.5
STEP_SECS = 0.1
JITTER_STEPS = 20
"""The example's checkpoint interval, so that a fault is equally likely anywhere in it."""
FINAL_STEPS = 10


class Fault(NamedTuple):
    kind: str
    step: int
    node: int


class Step(NamedTuple):
    number: int
    pid: int
    started_at: float


class Cost(NamedTuple):
    """The seconds lost to a fault, and their main parts."""

    total: float
    detection: float
    """Until the last old rank has exited."""
    restart: float
    """From then until the first step begins."""
    recomputation: float


class NoRecoveryError(Exception):
    """A job exited or stopped making progress."""


def create_schedule(seed: int, kinds: list[str], gap: int) -> list[Fault]:
    rng, step, faults = random.Random(seed), 0, []
    for kind in rng.sample(kinds, len(kinds)):
        step += gap + rng.randrange(JITTER_STEPS)
        faults.append(Fault(kind, step, 1 if kind in NODE_FAULTS else rng.randrange(2)))
    return faults


def compute_cost(steps: list[Step], first: int, last: int, stopped_at: float, reference: list[Step]) -> Cost:
    """Return the cost of a fault in step ``first``, given that the job then reached step ``last``."""
    failed, end = (next(step for step in steps if step.number == number) for number in (first, last))
    resumed = next(step for step in steps if step.pid == end.pid)
    reached = max(step.number for step in steps if step.pid == failed.pid)

    def undisturbed_secs(start: int, stop: int) -> float:
        return max(0.0, reference[stop].started_at - reference[start].started_at)

    return Cost(
        end.started_at - failed.started_at - undisturbed_secs(first, last),
        stopped_at - failed.started_at - undisturbed_secs(first, max(reached, resumed.number)),
        resumed.started_at - stopped_at,
        undisturbed_secs(resumed.number, reached),
    )


def try_lock(file: IO[str]) -> bool:
    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


class Job:
    """Two nodes, and any spares, under one launcher."""

    def __init__(self, network: Network, launcher: str, options: argparse.Namespace) -> None:
        self.network, self.launcher, self.options = network, launcher, options
        self.steps: list[Step] = []
        self._nodes: dict[str, Process] = {}
        self._victim = ""
        (network.directory / "steps").touch()
        self._start_node()
        self._start_node()

    def _start_node(self) -> None:
        index, python, timeout = len(self.network.processes), self.options.torch_python, self.options.hang_timeout
        host = f"node-{index}"
        environ = {"GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1", "PYTHONPATH": str(ROOT), "HF_HUB_OFFLINE": "1"}
        if self.launcher == "torchrun":
            argv = [python, "-m", "torch.distributed.run", f"--local-addr={SUBNET}.{index + 2}"]
            environ |= {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
            environ |= {"TORCH_LOGS": "torch.distributed.elastic.rendezvous"} if self.options.spares else {}
        else:
            argv = ["flodl-tw", "launch", f"--host={host}", f"--hang-timeout={timeout}", "--restart-backoff=0"]
            argv += ["--warm-restart"] if self.launcher == "warm" else []
            environ |= {"PYTHON_EXEC": python, "XDG_STATE_HOME": str(self.network.directory / host), "LOGLEVEL": "INFO"}
        # With a fixed number, `launch` would refuse the extra node until a place is free.
        argv += ["--nnodes=1:2" if self.options.spares else "--nnodes=2"]
        argv += ["--nproc-per-node=1", "--max-restarts=100", f"--shutdown-timeout={timeout}"]
        argv += ["--rdzv-backend=c10d", f"--rdzv-endpoint={SUBNET}.2:29400", "--rdzv-id=goodput"]
        argv += [f"--rdzv-conf=is_host={int(not index)}"]
        argv += [HERE / "programs/goodput_train.py", host, STEP_SECS, timeout if self.launcher == "torchrun" else 0]
        self._nodes[host] = self.network.spawn(*map(str, argv), host=host, environ=environ)

    def _prepare_fault(self, fault: Fault) -> None:
        """Start a spare if the fault needs one, and release the fault's step once all launchers are idle."""
        self.wait_for_step(fault.step - 1)
        if fault.kind in NODE_FAULTS:
            self._start_node()
        pattern = re.compile(IDLE_LINES[self.launcher])
        self._wait_until(lambda: all(pattern.search(process.output) for process in self._nodes.values()))
        time.sleep(SETTLE_SECS)
        (self.network.directory / f"release-{fault.step}").touch()

    def _wait_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + self.options.timeout
        while not condition():
            time.sleep(0.02)
            for line in (self.network.directory / "steps").read_text().split("\n")[len(self.steps) : -1]:
                number, pid, started_at = line.split()
                self.steps.append(Step(int(number), int(pid), float(started_at)))
            for host, process in list(self._nodes.items()):
                if (status := process.popen.poll()) is None:
                    continue
                if host != self._victim:
                    raise NoRecoveryError(f"the launcher of {host} exited with {status}")
                del self._nodes[host]
                if not self.options.spares:
                    self._start_node()
            if time.monotonic() > deadline:
                raise NoRecoveryError(f"timed out after {self.options.timeout:g} s")

    def wait_for_step(self, number: int, old_pid: int = 0) -> None:
        self._wait_until(lambda: self.steps and self.steps[-1].number >= number and self.steps[-1].pid != old_pid)

    def measure_faults(self, schedule: list[Fault], reference: list[Step]) -> Iterator[Cost]:
        has_spares = self.options.spares
        for fault in schedule:
            if has_spares:
                (self.network.directory / f"hold-{fault.step}").touch()
            if fault.kind not in NODE_FAULTS:
                (self.network.directory / f"fault-{fault.node}-{fault.step}").write_text(fault.kind)
        # A fault's cost ends before the next hold.
        ends = [*(fault.step - has_spares for fault in schedule[1:]), schedule[-1].step + FINAL_STEPS]
        for fault, end in zip(schedule, ends, strict=True):
            if has_spares:
                self._prepare_fault(fault)
            self.wait_for_step(fault.step)
            old_pid = self.steps[-1].pid
            stopped_at = self._end_round(fault.kind)
            self.wait_for_step(end, old_pid)
            yield compute_cost(self.steps, fault.step, end, stopped_at, reference)

    def _end_round(self, kind: str) -> float:
        """Inject a fault unless a rank does so, and return the time at which the last rank exited."""
        with (path := self.network.directory / "running").open() as lock:
            path.unlink()
            if kind in NODE_FAULTS:
                self._victim = (self.network.directory / "rank-1").read_text()
            if kind == "preemption":
                self.network.kill(self._nodes[self._victim].pid, signal.SIGTERM)
            elif kind == "lost-node":
                self.network.pull_cable(self._victim)
                self.network.run("sh", "-c", f"kill -KILL $(ip netns pids {self._victim})", check=False)
            self._wait_until(lambda: try_lock(lock))
        return time.monotonic()


def run_undisturbed(steps: int, options: argparse.Namespace) -> list[Step]:
    with Network() as network:
        job = Job(network, "torchrun", options)
        try:
            job.wait_for_step(steps)
            if job.steps[0].pid != job.steps[-1].pid:
                raise NoRecoveryError("it restarted")
        except NoRecoveryError as error:
            raise SystemExit(f"{network.format_logs()}\nthe undisturbed run failed: {error}") from None
        return job.steps


def run_faults(
    launcher: str, schedule: list[Fault], reference: list[Step], options: argparse.Namespace, log: Path
) -> list[Cost]:
    """Return the cost of each fault from which the job recovered."""
    costs: list[Cost] = []
    with Network() as network:
        try:
            for cost in Job(network, launcher, options).measure_faults(schedule, reference):
                parts = ", ".join(f"{name} {secs:.1f} s" for name, secs in cost._asdict().items())
                print(f"  {launcher}, {schedule[len(costs)].kind}: {parts}", flush=True)
                costs.append(cost)
        except NoRecoveryError as error:
            print(f"  {launcher}, {schedule[len(costs)].kind}: did not recover: {error}", flush=True)
        finally:
            log.write_text(network.format_logs())
    for line in re.findall(r"node-\d+: cold start.*", log.read_text()):
        print(f"  {line}", flush=True)
    return costs


def tabulate(runs: list[tuple[str, list[Fault], list[Cost]]]) -> Comparison:
    """Return the table. A run that did not recover is counted as such, and has no total."""
    table = Comparison()
    for kind in KINDS:
        for launcher, schedule, costs in runs:
            for fault, cost in zip(schedule, costs, strict=False):
                if fault.kind == kind:
                    table.add_launcher(kind.replace("-", " "), "s", launcher, cost.total)
    for part in Cost._fields:
        for launcher, schedule, costs in runs:
            if len(costs) == len(schedule):
                table.add_launcher(part, "s", launcher, sum(getattr(cost, part) for cost in costs))
    failed = [launcher for launcher, schedule, costs in runs if len(costs) < len(schedule)]
    for launcher in dict.fromkeys(launcher for launcher, _, _ in runs):
        table.add_launcher("unrecovered runs", "", launcher, failed.count(launcher))
    return table


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--seeds=1 --faults=preemption --launchers=warm --gap=1 --hang-timeout=60")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3], help="each gives one run per launcher")
    parser.add_argument("--faults", nargs="+", choices=KINDS, default=KINDS, help="the faults of each run")
    parser.add_argument("--launchers", nargs="+", choices=LAUNCHERS, default=LAUNCHERS, help="the launchers to run")
    parser.add_argument("--spares", action="store_true", help="replace nodes with waiting spares, as described above")
    parser.add_argument("--gap", type=int, default=50, help=f"minimum steps of {STEP_SECS} s between faults")
    parser.add_argument("--hang-timeout", type=int, default=5, help="in seconds; also sets --shutdown-timeout")
    parser.add_argument("--timeout", type=float, default=180, help="maximum seconds to reach the next fault")
    parser.add_torch_option(frameworks=True)
    options = parser.parse_options()
    schedules = {seed: create_schedule(seed, options.faults, options.gap) for seed in options.seeds}
    logs = Path(tempfile.mkdtemp(prefix="flodl-tw-goodput-"))
    print(f"Logs: {logs}\nUndisturbed run", flush=True)
    reference = run_undisturbed(max(schedule[-1].step for schedule in schedules.values()) + FINAL_STEPS, options)
    runs, order = [], list(options.launchers)
    try:
        for seed, schedule in schedules.items():
            secs = (reference[schedule[-1].step].started_at - reference[0].started_at) / len(schedule)
            faults = ", ".join(f"{kind} of node {node} in step {step}" for kind, step, node in schedule)
            print(f"Seed {seed}, one fault per {secs:.1f} s of training: {faults}", flush=True)
            for name in order:
                costs = run_faults(name, schedule, reference, options, logs / f"{name}-{seed}.log")
                runs.append((name, schedule, costs))
                if options.smoke and len(costs) < len(schedule):
                    raise SystemExit((logs / f"{name}-{seed}.log").read_text())
            order.append(order.pop(0))
    finally:
        tabulate(runs).print()


if __name__ == "__main__":
    main()
