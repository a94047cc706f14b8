"""Measure how long the rank of a promoted spare spends importing, with and without --warm-restart.

Two nodes train with one rank each, and a third waits. When the spare is idle, the second node is preempted. No node has
--preload. Imports are all those before the first optimizer step, including the lazy ones.
"""

from __future__ import annotations

import os
import re

from benchmarks.agent import AGENT, Program, process_group
from benchmarks.figures import OURS
from benchmarks.revisions import interleave
from benchmarks.shared import HERE, BenchmarkParser, Comparison
from tests.support.isolation import isolate_network

PACKAGES = {"DDP": "torch", "Trainer": "transformers", "Lightning": "lightning"}
MEASUREMENTS = ("imports", "imports, CPU", "first line to first step, CPU")


def measure_promotion(mode: str, program: str, python: str) -> list[float]:
    """Return the seconds of each of ``MEASUREMENTS`` in the spare's rank."""
    environ = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    environ |= {"PYTHON_EXEC": python, "LOGLEVEL": "INFO"}
    flags = ["--nnodes=1:2", "--max-restarts=1", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1", "--stop-grace=1"]
    flags += ["--warm-restart"] if mode == "warm" else []
    with process_group() as group:

        def start(host: str) -> Program:
            argv = [str(AGENT), "launch", *flags, f"--host={host}", f"--rdzv-conf=is_host={int(host == 'a')}"]
            argv += [str(HERE / "programs/restart_train.py"), program, "--time-imports"]
            return group.start(*argv, env=environ | {"XDG_STATE_HOME": str(group.directory / host)})

        def wait_for_line(node: Program, pattern: str) -> re.Match[str]:
            group.wait_for(lambda: bool(re.search(pattern, node.output.read_text())), repr(pattern))
            return next(re.finditer(pattern, node.output.read_text()))

        first, second = start("a"), start("b")
        ready = f"the fork server is ready.*{PACKAGES[program]}"
        for node in (first, second):
            wait_for_line(node, "STEP")
            wait_for_line(node, ready if mode == "warm" else "")
        spare = start("spare")
        wait_for_line(spare, ready if mode == "warm" else "as a spare")
        second.process.terminate()
        second.wait()
        group.programs.remove(second)
        return list(map(float, wait_for_line(spare, r"IMPORTS (\S+) (\S+) (\S+)\n").groups()))


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--turns=1 --programs=DDP")
    parser.add_argument("--turns", type=int, default=3, help="promotions of each program in each mode")
    parser.add_argument("--programs", nargs="+", choices=PACKAGES, default=["Trainer", "Lightning"], help="to run")
    parser.add_torch_option(frameworks=True)
    options = parser.parse_options()
    isolate_network()
    table = Comparison()
    for program in options.programs:
        for mode in interleave(("warm", "cold"), options.turns):
            for label, secs in zip(MEASUREMENTS, measure_promotion(mode, program, options.torch_python), strict=True):
                print(f"{program}, {mode}: {label}: {secs:.3g} s", flush=True)
                table.add(f"{program}: {label}", "s", OURS if mode == "warm" else "without --warm-restart", secs)
    table.print()


if __name__ == "__main__":
    main()
