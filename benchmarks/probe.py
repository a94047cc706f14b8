"""Measure the training time that progress monitoring costs, within one run of two CPU-bound DDP ranks.

Each second has three intervals, in random order:

  monitored  The launcher runs, and does that second's work: it polls the probes and evaluates their replies.
  baseline   The launcher is suspended, so the probes are idle.
  control    The launcher is suspended, and one rank sleeps for 10 ms, which is 1% of the second.

The cost is the time's worth of steps that an interval lacks against the baseline, as a share of the second. It includes
the agent and the controller if they compete with the ranks for cores. The control shows whether the run resolves 1%.

A second job pauses with 16 threads, so that every poll reads their stacks.
"""

from __future__ import annotations

import bisect
import math
import os
import random
import re
import signal
import statistics
import time
from pathlib import Path

from benchmarks.agent import process_group
from benchmarks.figures import OURS
from benchmarks.shared import BenchmarkParser, Comparison
from benchmarks.startup import RANKS, start_training
from flodl_tw.agent.round.progress_reporter import REPLY_SECS

ARMS = ("monitored", "baseline", "control")
INTERVAL_SECS = REPLY_SECS + 0.04
"""Long enough for a poll and its report. A poll is due at the start of each wall-clock second."""
MAX_PAUSE_SECS = 50


def find_rank(output: Path) -> int:
    """Return the PID of the first rank that took a step."""
    return int(re.findall(r"process (\d+) stepped", output.read_text())[0])


def read_probe_secs(pid: int) -> float:
    """Return the CPU time of a rank's probe, which is the first thread that it starts."""
    thread = os.listdir(f"/proc/{pid}/task")[1]
    return int(Path(f"/proc/{pid}/task/{thread}/schedstat").read_text().split()[0]) / 1e9


def run_intervals(launcher: int, rank: int, secs: int) -> tuple[dict[str, list[float]], float]:
    """Return the start times of each arm's intervals, and the CPU seconds of one probe."""
    starts: dict[str, list[float]] = {arm: [] for arm in ARMS}
    rng, polls, probe_secs = random.Random(0), 0, 0.0
    time.sleep(1.5 - time.time() % 1)
    os.kill(launcher, signal.SIGSTOP)
    try:
        for second in range(1, secs + 1):
            time.sleep(1.05 - time.time() % 1)
            for arm in rng.sample(ARMS, len(ARMS)):
                before = read_probe_secs(rank)
                starts[arm].append(time.time())
                if arm == "monitored":
                    os.kill(launcher, signal.SIGCONT)
                elif arm == "control":
                    os.kill(rank, signal.SIGUSR1)
                time.sleep(INTERVAL_SECS)
                os.kill(launcher, signal.SIGSTOP)
                used = read_probe_secs(rank) - before
                probe_secs += used
                polls += bool(used) and arm == "monitored"
            if second % 20 == 0 or second == secs:
                print(f"{second} of {secs} s; the probe ran in {polls} monitored intervals", flush=True)
    finally:
        os.kill(launcher, signal.SIGCONT)
    if not polls:
        raise SystemExit("the probe was never polled")
    return starts, probe_secs


def measure_pause(python: str, secs: int) -> float:
    """Return the percentage of a core that one probe uses while no collective advances."""
    with process_group() as group:
        launcher = start_training(group, "cold", python, "paused_threads.py")
        group.last_time(RANKS)
        rank = find_rank(launcher.output)
        before = read_probe_secs(rank)
        time.sleep(secs)
        return 100 * (read_probe_secs(rank) - before) / secs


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


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--secs=3")
    parser.add_argument("--secs", type=int, default=135, help="duration")
    parser.add_torch_option()
    options = parser.parse_options()
    if options.secs < 2:
        parser.error(f"--secs {options.secs} gives no confidence interval: use at least 2")
    with process_group() as group:
        launcher = start_training(group, "cold", options.torch_python)
        group.last_time(RANKS)
        rank = find_rank(launcher.output)
        starts, probe_secs = run_intervals(launcher.process.pid, rank, options.secs)
        time.sleep(1)  # Let the last interval's step finish.
        os.kill(rank, signal.SIGUSR2)
        group.wait_for((group.directory / "steps").exists, "the step times")
        times = list(map(float, (group.directory / "steps").read_text().split()))
    table = Comparison()
    for arm, name in (("monitored", "time lost to monitoring"), ("control", "time lost to a known 1% delay")):
        cost, margin = estimate_cost(times, starts[arm], starts["baseline"])
        table.add(name, f"± {margin:.2f} %", OURS, round(cost, 2))
    table.add("CPU of one probe", "%", OURS, 100 * probe_secs / options.secs)
    pause_share = measure_pause(options.torch_python, min(options.secs, MAX_PAUSE_SECS))
    table.add("CPU of one probe in a pause, with 16 threads", "%", OURS, pause_share)
    table.print()


if __name__ == "__main__":
    main()
