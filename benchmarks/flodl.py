"""Compare training behind --coordinator with training under flodl's own launcher.

Two hosts in network namespaces train examples/flodl with CPU averaging. They
run `fdl join` in both cases, so only the controller differs. Each round runs
both controllers, in alternating order. The default policy, sync, averages most
often and so sends the most data through the controller.

Run `make flodl-build` first.
"""

from __future__ import annotations

import time
from dataclasses import dataclass

from benchmarks.shared import TIMEOUT_SECS, BenchmarkParser, print_header, print_row
from tests.real.flodl.cluster import Cluster
from tests.support.network import Process

POLL_SECS = 0.002


@dataclass(frozen=True)
class Result:
    steps_per_sec: float
    """Summed over both ranks, excluding startup and shutdown."""
    startup_secs: float
    """From the last host's admission until both ranks have computed their first loss."""


def wait_for_admission(host: Process) -> float:
    """Return the Unix time at which the agent reports that it has joined."""
    deadline = time.monotonic() + TIMEOUT_SECS
    while "joined as rank" not in host.output:
        if host.popen.poll() is not None or time.monotonic() > deadline:
            raise SystemExit(f"a host did not join:\n{host.output}")
        time.sleep(POLL_SECS)
    return time.time()


def train(args: list[str], *, is_baseline: bool) -> Result:
    """Run one job to completion, under flodl's launcher if ``is_baseline``."""
    with Cluster(*args) as cluster:
        controller = cluster.start_launcher(2) if is_baseline else cluster.start_controller("--target-ranks=2")
        hosts = []
        for name in "ab":
            hosts.append(cluster.join(name, agent="fdl"))
            joined_at = wait_for_admission(hosts[-1])
        if any(process.wait(3600) for process in (controller, *hosts)):
            raise SystemExit(f"training failed:\n{cluster.format_logs()}")
        started_at = max(float(host.wait_for(r"first step at ([0-9.]+)")[1]) for host in hosts)
        rate = sum(float(host.wait_for(r"([0-9.]+) steps/s")[1]) for host in hosts)
        return Result(rate, started_at - joined_at)


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --hidden=16")
    parser.add_argument("--rounds", type=int, default=2, help="samples per figure")
    parser.add_argument("--epochs", type=int, default=1, help="epochs of 32 steps")
    parser.add_argument("--hidden", type=int, default=3160, help="layer width; the default has 10 million parameters")
    parser.add_argument("--policy", choices=("sync", "cadence", "async"), default="sync", help="averaging policy")
    options = parser.parse_options()
    if min(options.rounds, options.epochs) < 1:
        parser.error("--rounds and --epochs must be at least 1")
    args = ["--epochs", str(options.epochs), "--hidden", str(options.hidden), "--policy", options.policy]
    results: list[Result] = []
    baseline: list[Result] = []
    for index in range(options.rounds):
        for is_baseline in (False, True) if index % 2 else (True, False):
            (baseline if is_baseline else results).append(train(args, is_baseline=is_baseline))
    print_header("flodl's launcher", "ratio")
    rates = ([each.steps_per_sec for each in side] for side in (results, baseline))
    print_row(f"training, {options.policy} policy", *rates, "steps/s", "ratio of at least 0.95")
    delays = ([each.startup_secs for each in side] for side in (results, baseline))
    print_row("last join to first step", *delays, "s", "")


if __name__ == "__main__":
    main()
