"""The cost of --auto-resume in each step, and the steps that a preemption loses, against torchrun.

Two ranks run TRL's own SFT script on a tiny random model, so a step is mostly overhead. The launcher gets SIGTERM after
a random step, and the same command then runs again to the end. Steps are counted and timed from TRL's log lines.
"""

from __future__ import annotations

import os
import random
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

from benchmarks.figures import OURS
from benchmarks.shared import BenchmarkParser, Comparison
from tests.real.resume import tools
from tools import tuning_env

COMMAND = os.path.join(os.path.dirname(sys.executable), "flodl-tw")


def train(command: list[str], directory: Path, environ: dict[str, str], stop_after: int | None = None) -> list[float]:
    """Return the time at which each step was logged."""
    times = []
    output = []
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, cwd=directory, env=environ, text=True, **streams) as launcher:
        for line in launcher.stdout:
            output.append(line)
            if "{'loss':" in line:
                times.append(time.monotonic())
                if len(times) == stop_after:
                    launcher.send_signal(signal.SIGTERM)
    is_expected = launcher.returncode == 0 if stop_after is None else len(times) >= stop_after
    if not is_expected:
        raise SystemExit(f"{command[0]} exited with {launcher.returncode}:\n{''.join(output[-30:])}")
    return times


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--runs 1 --steps 40 --save-steps 10 --no-torchrun")
    parser.add_argument("--runs", type=int, default=5, help="preemptions for each launcher")
    parser.add_argument("--steps", type=int, default=400, help="length of the training")
    parser.add_argument("--save-steps", type=int, default=100, help="steps between regular checkpoints")
    parser.add_argument("--no-torchrun", action="store_true", help="measure only flodl-tw")
    options = parser.parse_options()
    python = str(tuning_env.TRL.ensure())
    launchers = {
        OURS: [COMMAND, "launch", "--auto-resume"],
        "torchrun": [python, "-m", "torch.distributed.run", "--standalone"],
    }
    if options.no_torchrun:
        del launchers["torchrun"]
    generator = random.Random(0)
    table = Comparison()
    with tempfile.TemporaryDirectory() as temporary:
        directory = Path(temporary)
        environ = {**os.environ, "HOME": temporary, "PYTHON_EXEC": python}
        environ |= {"HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo", "PYTHONUNBUFFERED": "1"}
        tools.create_inputs(directory, [python], environ)
        for run in range(options.runs):
            stop_after = generator.randrange(options.steps // 4, options.steps // 2)
            for index, (name, launcher) in enumerate(launchers.items()):
                output_dir = directory / f"out-{run}-{index}"
                command = [*launcher, "--nproc-per-node=2", "-m", tools.TRL.module]
                command += tools.TRL.list_arguments(str(output_dir))
                command += [f"--max_steps={options.steps}", f"--save_steps={options.save_steps}"]
                times = train(command, directory, environ, stop_after)
                step_secs = statistics.median(later - earlier for earlier, later in pairwise(times))
                table.add("Time per step", "ms", name, 1000 * step_secs)
                saved = [int(path.parent.name.rpartition("-")[2]) for path in output_dir.glob("*/trainer_state.json")]
                table.add("Steps after the last checkpoint", "steps", name, len(times) - max(saved, default=0))
                repeated = len(times) + len(train(command, directory, environ)) - options.steps
                table.add("Steps that the same command repeats", "steps", name, repeated)
    table.print()


if __name__ == "__main__":
    main()
