"""Benchmark the time from a rank's failure to the next round's first optimizer step, under DDP, Trainer and Lightning.

Warm restarts, cold restarts and torchrun take turns. Each launch fails once by SIGKILL and once by an exception, in
alternating order. The fork server has finished importing before a failure. Memory is the anonymous PSS of the launcher
and its descendants.

With --device cuda, DDP also loads a checkpoint, and its restart is split into six phases. Each ends when the last rank
has finished it, so that they add up to the total. The frameworks hide those phases, and get only the total.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from itertools import pairwise
from pathlib import Path

from benchmarks.devices import add_device_option, prepare_device
from benchmarks.figures import OURS
from benchmarks.revisions import add_against_option, export_trees, interleave
from benchmarks.shared import (
    HERE,
    LAUNCH,
    LAUNCHERS,
    TIMEOUT_SECS,
    BenchmarkParser,
    Comparison,
    build_python_path,
    is_fork_server_ready,
)

FAULTS = {"SIGKILL": signal.SIGKILL, "exception": signal.SIGUSR1}
PROGRAMS = {"DDP": "torch", "Trainer": "accelerate", "Lightning": "lightning"}
"""Each program, and a package that the fork server must have imported for it."""
FRAMEWORKS = {"DDP": (), "Trainer": ("transformers", "accelerate"), "Lightning": ("lightning",)}
PHASES = ("old processes' exit", "imports", "CUDA's context", "NCCL's setup", "load", "first step")
SETTLE_SECS = 2.0
"""Training time before a failure, in which the agent sees that the round makes progress."""
Sample = tuple[str, str, float]


def measure_memory(pid: int) -> float:
    """Return the anonymous PSS of a process and its descendants in MiB."""
    own, children = 0.0, []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(path.read_bytes().rpartition(b")")[2].split()[1]) == pid:
                children.append(int(path.parent.name))
    with contextlib.suppress(OSError):
        own = sum(map(int, re.findall(r"Pss_Anon: +([0-9]+)", Path(f"/proc/{pid}/smaps_rollup").read_text()))) / 1024
    return own + sum(map(measure_memory, children))


def has_exited(pid: int) -> bool:
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return True
    # The main thread can be a zombie while another thread still releases the GPU.
    return "State:\tZ" in status and "Threads:\t1\n" in status


def measure_restarts(
    process: subprocess.Popen[bytes], log: Path, ranks: int, faults: list[str], preload: str | None
) -> Iterator[Sample]:
    def wait_until(condition: Callable[[str], object], poll_secs: float = 0.05) -> None:
        deadline = time.monotonic() + TIMEOUT_SECS
        while not condition(log.read_text()):
            if process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"{process.args!r} made no progress:\n{log.read_text()[-4000:]}")
            time.sleep(poll_secs)

    def wait_for_step(number: int) -> tuple[list[int], list[float]]:
        """Return the ranks' PIDs, and the times by which all had started, ended each phase and taken a step."""
        pattern = re.compile(r"STEP (\S+) (\S+) (.+)\n")
        wait_until(lambda text: len(pattern.findall(text)) >= ranks * (number + 1))
        rows = sorted(pattern.findall(log.read_text())[-ranks:], key=lambda row: int(row[0]))
        pids = [int(pid) for _, pid, _ in rows]
        times = [map(float, text.split()) for _, _, text in rows]
        return pids, list(map(max, zip(*times, strict=True)))

    def wait_for_exit(pids: list[int]) -> float:
        wait_until(lambda _: all(map(has_exited, pids)), poll_secs=0.005)
        return time.monotonic()

    pids, (_, *phase_ends, _) = wait_for_step(0)
    has_phases = bool(phase_ends)
    wait_until(lambda text: not preload or is_fork_server_ready(text, preload))
    for number, fault in enumerate(faults, 1):
        time.sleep(SETTLE_SECS)
        yield f"memory {'in the first round' if number == 1 else 'after a restart'}", "MiB", measure_memory(process.pid)
        failed = time.monotonic()
        os.kill(pids[-1], FAULTS[fault])
        exited = wait_for_exit(pids) if has_phases else failed
        pids, (started, *phase_ends, stepped) = wait_for_step(number)
        yield f"{fault} to first step", "s", stepped - failed
        yield f"{fault} to the script's first line", "s", started - failed
        if has_phases:
            for phase, (start, end) in zip(PHASES, pairwise((failed, exited, *phase_ends, stepped)), strict=True):
                yield f"{fault}, phase: {phase}", "s", end - start


def run_launcher(name: str, tree: Path, program: str, python: str, ranks: int, faults: list[str]) -> Iterator[Sample]:
    environ = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    environ["PYTHONPATH"] = build_python_path(tree)
    if name == "torchrun":
        argv = [python, "-m", "torch.distributed.run", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
        argv += ["--local-addr=127.0.0.1"]
        # Otherwise torchrun keeps its store across restarts, and gloo can read a dead peer's address.
        environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    else:
        # The failures are seconds apart, which would otherwise be delayed as a crash loop.
        argv = [*LAUNCH, "--restart-backoff=0"]
        argv += ["--warm-restart"] if name == "warm" else []
        environ |= {"PYTHON_EXEC": python, "LOGLEVEL": "INFO"}
    argv += [
        f"--nproc-per-node={ranks}",
        f"--max-restarts={len(faults)}",
        str(HERE / "programs/restart_train.py"),
        program,
    ]
    with tempfile.TemporaryDirectory() as directory, (log := Path(directory, "log")).open("ab") as output:
        environ["XDG_STATE_HOME"] = directory
        with subprocess.Popen(
            argv, cwd=directory, env=environ, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        ) as process:
            try:
                yield from measure_restarts(process, log, ranks, faults, PROGRAMS[program] if name == "warm" else None)
            finally:
                process.terminate()
                # Lightning's SIGTERM handler can deadlock for the whole grace period.
                for pid in re.findall(r"STEP \S+ (\S+)", log.read_text())[-ranks:]:
                    with contextlib.suppress(ProcessLookupError):
                        os.kill(int(pid), signal.SIGKILL)


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--turns=1 --ranks=1 --programs=DDP")
    parser.add_argument("--turns", type=int, default=4, help="launches of each program under each launcher")
    parser.add_argument("--ranks", type=int, default=2, help="ranks in the job")
    parser.add_argument("--programs", nargs="+", choices=PROGRAMS, default=list(PROGRAMS), help="programs to run")
    parser.add_torch_option(frameworks=True)
    add_device_option(parser)
    add_against_option(parser)
    options = parser.parse_options()
    prepare_device(options, options.ranks, *(name for program in options.programs for name in FRAMEWORKS[program]))
    table = Comparison()
    with export_trees(options.against) as trees:
        contenders = {name: (name, OURS) for name in LAUNCHERS}
        contenders |= {f"{mode} at {each}": (mode, each) for mode in ("warm", "cold") for each in options.against}
        for program in options.programs:
            for index, contender in enumerate(interleave(contenders, options.turns)):
                name, revision = contenders[contender]
                # Ranks of the first round were not forked, and take longer to exit.
                faults = sorted(FAULTS, reverse=bool(index // len(contenders) % 2))[: 1 if options.smoke else None]
                samples = run_launcher(name, trees[revision], program, options.torch_python, options.ranks, faults)
                for label, unit, value in samples:
                    print(f"{program}, {contender}: {label}: {value:.3g} {unit}", flush=True)
                    if revision == OURS:
                        table.add_launcher(f"{program}: {label}", unit, name, value)
                    else:
                        table.add(f"{program}: {label}, {name}", unit, revision, value)
    table.print()


if __name__ == "__main__":
    main()
