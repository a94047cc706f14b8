"""Measure the training time that progress monitoring costs, within one run of two DDP ranks.

Each second has three intervals, in random order:

  monitored  The launcher runs, and does that second's work: it polls the probes and evaluates their replies.
  baseline   The launcher is suspended, so the probes are idle.
  control    The launcher is suspended, and one rank sleeps for 10 ms, which is 1% of the second.

The cost is the time's worth of steps that an interval lacks against the baseline, as a share of the second. It includes
the agent and the controller if they compete with the ranks for cores. The control shows whether the run resolves 1%.

A second job pauses with 16 threads, so that every poll reads their stacks.

With --against, the time lost is measured only for the working tree. For the probe's CPU, each revision has a job, and
the jobs take turns while the others are suspended. Each turn is one sample.
"""

from __future__ import annotations

import argparse
import bisect
import math
import os
import random
import re
import signal
import statistics
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from benchmarks.agent import Program, process_group
from benchmarks.devices import add_device_option, prepare_device
from benchmarks.figures import OURS
from benchmarks.revisions import add_against_option, export_trees, interleave
from benchmarks.shared import BenchmarkParser, Comparison
from benchmarks.startup import RANKS, start_training
from flodl_tw.agent.round.progress_reporter import REPLY_SECS

ARMS = ("monitored", "baseline", "control")
INTERVAL_SECS = REPLY_SECS + 0.04
"""Long enough for a poll and its report. A poll is due at the start of each wall-clock second."""
MAX_PAUSE_SECS = 50
TURN_SECS = 2
TRAINING_ROW = "CPU of one probe"
PAUSE_ROW = "CPU of one probe in a pause, with 16 threads"
PROGRAMS = {TRAINING_ROW: "ddp_steps.py", PAUSE_ROW: "paused_threads.py"}


class Rank(NamedTuple):
    pid: int
    probe: int
    """The ID of the probe's thread."""

    def read_probe_secs(self) -> float:
        return int(Path(f"/proc/{self.pid}/task/{self.probe}/schedstat").read_text().split()[0]) / 1e9


def find_ranks(launcher: Program) -> list[Rank]:
    """Return the ranks, in the order in which they took their first step."""
    found = re.findall(r"process (\d+) with probe (\d+) stepped", launcher.output.read_text())
    ranks = [Rank(int(pid), int(probe)) for pid, probe in found]
    if not all(rank.probe for rank in ranks):
        raise SystemExit(f"a rank has no probe:\n{launcher.output.read_text()[-4000:]}")
    return ranks


def run_intervals(launcher: int, rank: Rank, secs: int) -> tuple[dict[str, list[float]], float]:
    """Return the start times of each arm's intervals, and the CPU seconds of one probe."""
    starts: dict[str, list[float]] = {arm: [] for arm in ARMS}
    rng, polls, probe_secs = random.Random(0), 0, 0.0
    time.sleep(1.5 - time.time() % 1)
    os.kill(launcher, signal.SIGSTOP)
    try:
        for second in range(1, secs + 1):
            time.sleep(1.05 - time.time() % 1)
            for arm in rng.sample(ARMS, len(ARMS)):
                before = rank.read_probe_secs()
                starts[arm].append(time.time())
                if arm == "monitored":
                    os.kill(launcher, signal.SIGCONT)
                elif arm == "control":
                    os.kill(rank.pid, signal.SIGUSR1)
                time.sleep(INTERVAL_SECS)
                os.kill(launcher, signal.SIGSTOP)
                used = rank.read_probe_secs() - before
                probe_secs += used
                polls += bool(used) and arm == "monitored"
            if second % 20 == 0 or second == secs:
                print(f"{second} of {secs} s; the probe ran in {polls} monitored intervals", flush=True)
    finally:
        os.kill(launcher, signal.SIGCONT)
    if not polls:
        raise SystemExit("the probe was never polled")
    return starts, probe_secs


def measure_share(ranks: list[Rank], secs: int) -> float:
    """Return the percentage of a core that a probe uses in the next ``secs``, as a mean over ``ranks``."""
    before = statistics.mean(rank.read_probe_secs() for rank in ranks)
    time.sleep(secs)
    after = statistics.mean(rank.read_probe_secs() for rank in ranks)
    return 100 * (after - before) / secs


def measure_pause(python: str, secs: int) -> float:
    """Return the percentage of a core that one probe uses while no collective advances."""
    with process_group() as group:
        launcher = start_training(group, "cold", python, PROGRAMS[PAUSE_ROW])
        group.last_time(RANKS)
        return measure_share(find_ranks(launcher)[:1], secs)


def signal_job(launcher: Program, number: int) -> None:
    for rank in find_ranks(launcher):
        with suppress(ProcessLookupError):
            os.kill(rank.pid, number)
    launcher.process.send_signal(number)


def measure_turn(launcher: Program) -> float:
    """Let a suspended job run, and return the percentage of a core that a probe uses."""
    signal_job(launcher, signal.SIGCONT)
    # Skip the overdue poll, and start halfway between two regular ones, so that every turn has equally many.
    time.sleep(1.5 - time.time() % 1)
    share = measure_share(find_ranks(launcher), TURN_SECS)
    signal_job(launcher, signal.SIGSTOP)
    return share


@contextmanager
def start_suspended(python: str, program: str, trees: dict[str, Path]) -> Iterator[dict[str, Program]]:
    """Yield a launcher for each tree. Its job is suspended, and has taken a step."""
    with ExitStack() as stack:
        groups = {name: stack.enter_context(process_group()) for name in trees}
        launchers = {name: start_training(groups[name], "cold", python, program, trees[name]) for name in trees}
        for group in groups.values():
            group.last_time(RANKS)
        # A probe's first polls of a group or a pause differ from the later ones.
        time.sleep(2)
        for launcher in launchers.values():
            stack.callback(signal_job, launcher, signal.SIGCONT)
            signal_job(launcher, signal.SIGSTOP)
        yield launchers


def compare_probes(trees: dict[str, Path], options: argparse.Namespace, table: Comparison) -> None:
    for row in interleave(PROGRAMS, options.runs):
        with start_suspended(options.torch_python, PROGRAMS[row], trees) as launchers:
            for name in interleave(launchers, options.turns):
                share = measure_turn(launchers[name])
                print(f"{name}: {row}: {share:.3g} %", flush=True)
                table.add(row, "%", name, share)


def count_steps(times: list[float], moment: float) -> float:
    """Return the steps completed by ``moment``, including a fraction of the current one."""
    index = bisect.bisect(times, moment)
    return index + (moment - times[index - 1]) / (times[index] - times[index - 1])


def estimate_cost(times: list[float], starts: list[float], baseline: list[float]) -> tuple[float, float]:
    """Return the percentage of a second lost per interval, and the half-width of its 95% confidence interval."""
    steps, expected = (
        [count_steps(times, start + INTERVAL_SECS) - count_steps(times, start) for start in arm]
        for arm in (starts, baseline)
    )
    rate = statistics.mean(expected) / INTERVAL_SECS
    costs = [100 * (b - a) / rate for a, b in zip(steps, expected, strict=True)]
    return statistics.mean(costs), 1.96 * statistics.stdev(costs) / math.sqrt(len(costs))


def measure_time_lost(python: str, secs: int, table: Comparison) -> float:
    """Add the time that training loses. Return the percentage of a core that one probe used meanwhile."""
    with process_group() as group:
        launcher = start_training(group, "cold", python)
        group.last_time(RANKS)
        rank = find_ranks(launcher)[0]
        starts, probe_secs = run_intervals(launcher.process.pid, rank, secs)
        time.sleep(1)  # Let the last interval's step finish.
        os.kill(rank.pid, signal.SIGUSR2)
        group.wait_for((group.directory / "steps").exists, "the step times")
        times = list(map(float, (group.directory / "steps").read_text().split()))
    for arm, name in (("monitored", "time lost to monitoring"), ("control", "time lost to a known 1% delay")):
        cost, margin = estimate_cost(times, starts[arm], starts["baseline"])
        table.add(name, f"± {margin:.2f} %", OURS, round(cost, 2))
    return 100 * probe_secs / secs


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--secs=3 --runs=1 --turns=1")
    parser.add_argument("--secs", type=int, default=135, help="duration")
    parser.add_argument("--runs", type=int, default=3, help="with --against, launches of each job")
    parser.add_argument("--turns", type=int, default=5, help=f"with --against, turns of {TURN_SECS} s in each launch")
    parser.add_torch_option()
    add_device_option(parser)
    add_against_option(parser)
    options = parser.parse_options()
    if options.secs < 2:
        parser.error(f"--secs {options.secs} gives no confidence interval: use at least 2")
    prepare_device(options, RANKS)
    table = Comparison()
    with export_trees(options.against) as trees:
        training_share = measure_time_lost(options.torch_python, options.secs, table)
        if options.against:
            compare_probes(trees, options, table)
        else:
            table.add(TRAINING_ROW, "%", OURS, training_share)
            table.add(PAUSE_ROW, "%", OURS, measure_pause(options.torch_python, min(options.secs, MAX_PAUSE_SECS)))
    table.print()


if __name__ == "__main__":
    main()
