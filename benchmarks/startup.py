"""Measure the time from the command to the first optimizer step of two DDP ranks, under `launch` and torchrun.

The launchers take turns, after one unmeasured round that fills the file and bytecode caches.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

from benchmarks.agent import ProcessGroup, Program, process_group
from benchmarks.revisions import interleave
from benchmarks.shared import HERE, LAUNCH, LAUNCHERS, ROOT, BenchmarkParser, Comparison, build_python_path

RANKS = 2


def start_training(
    group: ProcessGroup, launcher: str, python: str, program: str = "ddp_steps.py", tree: Path = ROOT
) -> Program:
    command = {
        "warm": (*LAUNCH, "--warm-restart"),
        "cold": LAUNCH,
        "torchrun": (python, "-m", "torch.distributed.run", "--local-addr=127.0.0.1"),
    }[launcher]
    environ = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "PYTHON_EXEC": python, "XDG_STATE_HOME": str(group.directory)}
    environ["PYTHONPATH"] = build_python_path(tree)
    flags = ("--standalone", f"--nproc-per-node={RANKS}", "--max-restarts=1")
    return group.start(*command, *flags, str(HERE / "programs" / program), env=environ)


def measure_startup(launcher: str, python: str) -> float:
    with process_group() as group:
        started = time.time()
        start_training(group, launcher, python)
        return group.last_time(RANKS) - started


def main() -> None:
    # Importing the test suite needs Hypothesis, which the modules that import this one do not.
    from tests.support.isolation import isolate_network

    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --launchers=torchrun")
    parser.add_argument("--rounds", type=int, default=4, help="launches per launcher")
    parser.add_argument("--launchers", nargs="+", choices=LAUNCHERS, default=LAUNCHERS, help="the launchers to run")
    parser.add_torch_option()
    options = parser.parse_options()
    isolate_network()
    for launcher in () if options.smoke else ("warm", "torchrun"):
        measure_startup(launcher, options.torch_python)
    table = Comparison()
    for launcher in interleave(options.launchers, options.rounds):
        secs = measure_startup(launcher, options.torch_python)
        print(f"{launcher}: {secs:.2f} s", flush=True)
        table.add_launcher("command to first step", "s", launcher, secs)
    table.print()


if __name__ == "__main__":
    main()
