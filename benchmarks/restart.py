"""Benchmark the time from a rank's failure to the next round's first optimizer step, under DDP, Trainer and Lightning.

Warm restarts, cold restarts and torchrun take turns. Each launch fails once by SIGKILL and once by an exception, in
alternating order. The fork server has finished importing before a failure. Memory is the anonymous PSS of the launcher
and its descendants.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from benchmarks.figures import OURS
from benchmarks.revisions import add_against_option, export_trees, interleave
from benchmarks.shared import HERE, LAUNCHERS, TIMEOUT_SECS, BenchmarkParser, Comparison

FAULTS = {"SIGKILL": signal.SIGKILL, "exception": signal.SIGUSR1}
PROGRAMS = {"DDP": "torch", "Trainer": "accelerate", "Lightning": "lightning"}
"""Each program, and a package that the fork server must have imported for it."""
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


def measure_restarts(
    process: subprocess.Popen[bytes], log: Path, ranks: int, faults: list[str], preload: str | None
) -> Iterator[Sample]:
    def wait_until(condition: Callable[[str], object]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECS
        while not condition(log.read_text()):
            if process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"{process.args!r} made no progress:\n{log.read_text()[-4000:]}")
            time.sleep(0.05)

    def wait_for_step(number: int) -> tuple[int, float, float]:
        """Return the last rank's PID, and the times by which all ranks had started and had taken a step."""
        pattern = re.compile(r"STEP (\S+) (\S+) (\S+) (\S+)\n")
        wait_until(lambda text: len(pattern.findall(text)) >= ranks * (number + 1))
        rows = sorted(tuple(map(float, row)) for row in pattern.findall(log.read_text())[-ranks:])
        return int(rows[-1][1]), max(row[2] for row in rows), max(row[3] for row in rows)

    victim, _, _ = wait_for_step(0)
    wait_until(lambda text: not preload or re.search(f"the fork server is ready.*{preload}", text))
    for number, fault in enumerate(faults, 1):
        time.sleep(SETTLE_SECS)
        yield f"memory {'in the first round' if number == 1 else 'after a restart'}", "MiB", measure_memory(process.pid)
        failed = time.monotonic()
        os.kill(victim, FAULTS[fault])
        victim, started, stepped = wait_for_step(number)
        yield f"{fault} to first step", "s", stepped - failed
        yield f"{fault} to the script's first line", "s", started - failed


def run_launcher(name: str, tree: Path, program: str, python: str, ranks: int, faults: list[str]) -> Iterator[Sample]:
    environ = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    if name == "torchrun":
        argv = [python, "-m", "torch.distributed.run", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
        argv += ["--local-addr=127.0.0.1"]
        # Otherwise torchrun keeps its store across restarts, and gloo can read a dead peer's address.
        environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    else:
        # The failures are seconds apart, which would otherwise be delayed as a crash loop.
        argv = [str(Path(sys.executable).with_name("flodl-tw")), "launch", "--restart-backoff=0"]
        argv += ["--warm-restart"] if name == "warm" else []
        environ |= {"PYTHON_EXEC": python, "LOGLEVEL": "INFO", "PYTHONPATH": str(tree)}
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
    add_against_option(parser)
    options = parser.parse_options()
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
