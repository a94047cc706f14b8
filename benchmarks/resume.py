"""Measure --auto-resume with TRL's own SFT script, on two ranks and a tiny random model.

restart     The time from a rank's kill or exception to the next step, with --warm-restart. torchrun resumes from the
            same checkpoint. Each launch fails in both ways, in alternating order, once the fork server is ready.
step        The time per step with and without the option, both under `launch`. The two jobs of a pair take turns of
            one second, in random order, so that they meet the same noise. The interval is over the pairs.
            With --against, each of those two is instead paired with the same job under another revision.
preemption  The steps that are lost if the launcher gets SIGTERM after a random step, and the same command runs again.
"""

from __future__ import annotations

import argparse
import math
import os
import random
import shutil
import signal
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

from benchmarks.devices import add_device_option, prepare_device
from benchmarks.figures import OURS
from benchmarks.restart import FAULTS, SETTLE_SECS
from benchmarks.revisions import add_against_option, export_trees, interleave
from benchmarks.shared import LAUNCH, BenchmarkParser, Comparison, is_fork_server_ready
from benchmarks.trl_job import PACKAGES, RANKS, Job, Workspace

AUTO_RESUME = [*LAUNCH, "--auto-resume"]
ENDLESS = ("--max_steps=1000000", "--save_steps=1000000")
WITHOUT = "without the option"
Launchers = dict[str, list[str]]
T_QUANTILES = (12.71, 4.30, 3.18, 2.78, 2.57, 2.45, 2.36, 2.31, 2.26)
"""Student's t for a 95 % interval, from one degree of freedom upward. The last is an upper bound for the rest."""


def build_torchrun_command(workspace: Workspace) -> list[str]:
    return [workspace.python, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]


def build_launch_command(tree: Path) -> list[str]:
    code = f"import runpy, sys; sys.path.insert(0, {str(tree)!r}); runpy.run_module('flodl_tw', run_name='__main__')"
    return [sys.executable, "-c", code, "launch"]


def stop_after(job: Job, steps: int) -> None:
    job.wait_until(lambda: len(job.steps) >= steps)
    job.process.terminate()
    job.wait_for_exit()


def wait_for_fork_server(job: Job) -> None:
    job.wait_until(lambda: is_fork_server_ready("".join(job.other_lines), "accelerate"))


def time_restart(job: Job, number: int) -> float:
    """Signal the last rank, and return the time until the job's first step is logged again."""
    victim = job.find_ranks()[-1]
    time.sleep(SETTLE_SECS)
    seen = len(job.steps)

    def find_repeat() -> float | None:
        return next((step.logged_at for step in job.steps[seen:] if step.epoch == job.steps[0].epoch), None)

    failed_at = time.monotonic()
    os.kill(victim, number)
    job.wait_until(find_repeat)
    return find_repeat() - failed_at


def measure_restarts(workspace: Workspace, options: argparse.Namespace, table: Comparison) -> None:
    output_dir = workspace.directory / "restart"
    with workspace.run(AUTO_RESUME, output_dir, *ENDLESS) as job:
        stop_after(job, 10)
    [checkpoint] = output_dir.glob("checkpoint-*")
    original = output_dir.rename(workspace.directory / "original")
    launchers = {
        # The failures are seconds apart, which would otherwise be delayed as a crash loop.
        OURS: [*AUTO_RESUME, "--warm-restart", "--restart-backoff=0"],
        "torchrun": build_torchrun_command(workspace),
    }
    arguments = {OURS: ENDLESS, "torchrun": (*ENDLESS, f"--resume_from_checkpoint={checkpoint}")}
    variables = {
        OURS: {"LOGLEVEL": "INFO"},
        # Otherwise torchrun keeps its store across restarts, and gloo can read a dead peer's address.
        "torchrun": {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"},
    }
    first_epochs = set()
    for index, name in enumerate(interleave(options.launchers, options.runs)):
        shutil.copytree(original, output_dir)
        # Ranks of the first round were not forked, and take longer to exit.
        faults = sorted(FAULTS, reverse=bool(index // len(options.launchers) % 2))
        launcher = [*launchers[name], f"--max-restarts={len(faults)}"]
        with workspace.run(launcher, output_dir, *arguments[name], **variables[name]) as job:
            if name == OURS:
                wait_for_fork_server(job)
            for fault in faults:
                secs = time_restart(job, FAULTS[fault])
                print(f"{name}: {fault} to next step: {secs:.3g} s", flush=True)
                table.add(f"{fault} to next step", "s", name, secs)
        first_epochs.add(job.steps[0].epoch)
        if len(first_epochs) > 1:
            raise job.create_error("did not resume from the same checkpoint as the other jobs")
        shutil.rmtree(output_dir)


def time_turn(job: Job) -> float:
    """Let a suspended job train for a second, and return its mean time per step."""
    # The first line may belong to the previous turn.
    start = len(job.steps) + 1
    job.signal_all(signal.SIGCONT)
    time.sleep(1)
    job.wait_until(lambda: len(job.steps) >= start + 2)
    steps = job.steps[start:]
    job.signal_all(signal.SIGSTOP)
    return (steps[-1].logged_at - steps[0].logged_at) / (len(steps) - 1)


def time_pair(
    workspace: Workspace, launchers: Launchers, options: argparse.Namespace, generator: random.Random
) -> dict[str, float]:
    """Return the mean time per step under each of two launchers."""
    arguments = (*ENDLESS, f"--per_device_train_batch_size={options.batch_size}")
    turns: dict[str, list[float]] = {name: [] for name in launchers}
    jobs = {}
    with ExitStack() as stack:
        for name in generator.sample(list(launchers), 2):
            output_dir = Path(tempfile.mkdtemp(dir=workspace.directory))
            jobs[name] = stack.enter_context(workspace.run(launchers[name], output_dir, *arguments))
            jobs[name].find_ranks()
        for job in jobs.values():
            job.signal_all(signal.SIGSTOP)
        for _ in range(options.turns):
            for name in generator.sample(list(jobs), 2):
                turns[name].append(time_turn(jobs[name]))
    return {name: statistics.mean(secs) for name, secs in turns.items()}


def compare_steps(
    workspace: Workspace, launchers: Launchers, label: str, options: argparse.Namespace, table: Comparison
) -> None:
    """Add the time that the first launcher adds to a step of the second."""
    generator = random.Random(0)
    first, second = launchers
    ratios = []
    for _ in range(options.runs):
        means = time_pair(workspace, launchers, options, generator)
        for name, secs in means.items():
            table.add(f"{label}: time per step", "ms", name, 1000 * secs)
        ratios.append(means[first] / means[second])
        print(f"time per step: {1000 * means[first]:.2f} ms, against {1000 * means[second]:.2f} ms", flush=True)
    if len(ratios) > 1:
        quantile = T_QUANTILES[: len(ratios) - 1][-1]
        margin = quantile * statistics.stdev(ratios) / math.sqrt(len(ratios))
        table.add(f"{label}: added time", f"± {100 * margin:.1f} %", OURS, 100 * (statistics.mean(ratios) - 1))


def measure_steps(workspace: Workspace, options: argparse.Namespace, table: Comparison) -> None:
    if not options.against:
        compare_steps(workspace, {OURS: AUTO_RESUME, WITHOUT: list(LAUNCH)}, "The option", options, table)
        return

    with export_trees(options.against) as trees:
        for revision in options.against:
            for label, flags in (("With the option", ["--auto-resume"]), ("Without it", [])):
                launchers = {name: [*build_launch_command(trees[name]), *flags] for name in (OURS, revision)}
                compare_steps(workspace, launchers, label, options, table)


def measure_preemptions(workspace: Workspace, options: argparse.Namespace, table: Comparison) -> None:
    launchers = {OURS: AUTO_RESUME, "torchrun": build_torchrun_command(workspace)}
    arguments = (f"--max_steps={options.steps}", f"--save_steps={options.save_steps}")
    generator = random.Random(0)
    for _ in range(options.runs):
        steps = generator.randrange(options.steps // 4, options.steps // 2)
        for name in options.launchers:
            output_dir = Path(tempfile.mkdtemp(dir=workspace.directory))
            with workspace.run(launchers[name], output_dir, *arguments) as first:
                stop_after(first, steps)
            states = output_dir.glob("*/trainer_state.json")
            saved = max((int(path.parent.name.rpartition("-")[2]) for path in states), default=0)
            # The step at which a stop saves is not logged.
            ran = max(len(first.steps), saved)
            table.add("Steps after the last checkpoint", "steps", name, ran - saved)
            with workspace.run(launchers[name], output_dir, *arguments) as second:
                if status := second.wait_for_exit():
                    raise second.create_error(f"exited with {status}")
            table.add("Steps that the same command repeats", "steps", name, ran + len(second.steps) - options.steps)


CASES = {"restart": measure_restarts, "step": measure_steps, "preemption": measure_preemptions}


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--runs 1 --turns 1 --steps 40 --save-steps 10 --no-torchrun")
    parser.add_argument("--cases", nargs="+", choices=CASES, default=list(CASES), help="what to measure")
    parser.add_argument("--runs", type=int, default=6, help="repetitions of each case")
    parser.add_argument("--turns", type=int, default=20, help="turns of each job in a pair")
    parser.add_argument("--batch-size", type=int, default=2, help="rows per rank in a timed step")
    parser.add_argument("--steps", type=int, default=400, help="length of a preempted training")
    parser.add_argument("--save-steps", type=int, default=100, help="steps between its regular checkpoints")
    parser.add_argument("--no-torchrun", action="store_true", help="measure only flodl-tw")
    parser.add_torch_option(trl=True)
    add_device_option(parser)
    add_against_option(parser)
    options = parser.parse_options()
    prepare_device(options, RANKS, *PACKAGES)
    options.launchers = [OURS] if options.no_torchrun else [OURS, "torchrun"]
    with tempfile.TemporaryDirectory() as directory:
        workspace = Workspace(Path(directory), options.torch_python, options.device)
        for case in dict.fromkeys(options.cases):
            table = Comparison()
            CASES[case](workspace, options, table)
            table.print()


if __name__ == "__main__":
    main()
