"""Check flodl-tw on this machine's NVIDIA GPU. The exit status is 0 only if no case fails or is interrupted."""

from __future__ import annotations

import argparse
import os
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from fnmatch import fnmatch
from pathlib import Path
from typing import NamedTuple

from tools.gpu.cases import CASES, Case
from tools.gpu.job import Workspace, WrongResultError, interrupted
from tools.gpu.machine import HOSTS, Machine, UnusableError, find_gpu_machine, query_driver

MAX_JOBS = 8
"""More contexts would slow down every collective, because they take turns on the GPU."""
JOB_BYTES = 3 << 30
"""The GPU memory that the contexts and buffers of one job may need."""
MAX_DETAIL_CHARS = 300


class Result(NamedTuple):
    case: Case
    verdict: str
    secs: float
    detail: str


def parse_options() -> argparse.Namespace:
    names = ", ".join(sorted(case.id for case in CASES))
    parser = argparse.ArgumentParser(prog="python -m tools.gpu", description=__doc__, epilog=f"Cases: {names}")
    parser.add_argument(
        "patterns", nargs="*", default=["*"], metavar="CASE", help="a name, or a pattern such as hang-*"
    )
    parser.add_argument("--output", type=Path, default=Path("gpu-results"), help="for the logs; default: %(default)s")
    parser.add_argument("--jobs", type=int, help="cases to run side by side; default: one for every two cores")
    parser.add_argument("--stand-ins", action="store_true", help="use a simulated device and Gloo instead of a GPU")
    parser.add_argument("--stand-in-python", metavar="PATH", help="use this interpreter's torch for every stand-in")
    options = parser.parse_args()

    for pattern in options.patterns:
        if not any(fnmatch(case.id, pattern) for case in CASES):
            parser.error(f"no case matches {pattern!r}: choose from {names}")
    if options.jobs is not None and options.jobs < 1:
        parser.error(f"--jobs {options.jobs} would run nothing: use at least 1")
    options.cases = [case for case in CASES if any(fnmatch(case.id, pattern) for pattern in options.patterns)]
    return options


def run_case(case: Case, machine: Machine, output: Path) -> Result:
    if obstacle := case.find_obstacle(machine):
        return Result(case, "skipped", 0, obstacle)
    if interrupted.is_set():
        return Result(case, "stopped", 0, "not started")

    started_at = time.monotonic()
    with (
        tempfile.TemporaryDirectory(prefix="flodl-tw-", ignore_cleanup_errors=True) as directory,
        (output / f"{case.id}.log").open("w", encoding="utf-8") as log,
    ):
        try:
            verdict, detail = "passed", case.check(Workspace(machine, Path(directory), log))
        except WrongResultError as error:
            verdict, detail = "FAILED", str(error)
        except Exception as error:  # The other cases must still get their turn.
            traceback.print_exc(file=log)
            verdict, detail = "FAILED", repr(error)
        # Ctrl-C also reaches the job, so its result says nothing.
        if interrupted.is_set():
            verdict, detail = "stopped", "interrupted"
        log.write(f"{verdict}: {detail}\n")

    print(f"{case.id} {verdict}", file=sys.stderr, flush=True)
    return Result(case, verdict, time.monotonic() - started_at, detail)


def run_cases(cases: Sequence[Case], run: Callable[[Case], Result], jobs: int) -> list[Result]:
    with ThreadPoolExecutor(jobs) as pool:
        results = list(pool.map(run, [case for case in cases if not case.runs_alone]))
    return results + [run(case) for case in cases if case.runs_alone]


def begin(output: Path) -> None:
    """Create the directory for the logs. From now on, a signal ends the jobs, and the table is still printed."""
    output.mkdir(parents=True, exist_ok=True)
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: interrupted.set())


def run_on_gpu(options: argparse.Namespace) -> tuple[str, list[Result]]:
    machine = find_gpu_machine()
    begin(options.output)
    driver_log = options.output / "nvidia-smi.log"
    driver_log.write_text(query_driver(), encoding="utf-8")

    def run(case: Case) -> Result:
        return run_case(case, machine, options.output)

    cores = len(os.sched_getaffinity(0))
    jobs = options.jobs or max(1, min(MAX_JOBS, cores // HOSTS, machine.free_bytes // JOB_BYTES))
    results = run_cases(options.cases, run, jobs)

    with driver_log.open("a", encoding="utf-8") as log:
        log.write(f"After the last case:\n\n{query_driver()}")
    return machine.describe(), results


def run_on_stand_ins(options: argparse.Namespace) -> tuple[str, list[Result]]:
    # This needs the packages of the test suite.
    from tools.gpu.stand_ins import create_stand_ins

    with tempfile.TemporaryDirectory(prefix="flodl-tw-") as directory:
        machines = create_stand_ins(Path(directory), options.stand_in_python)
        begin(options.output)

        def run(case: Case) -> Result:
            return run_case(case, machines[case.stand_in], options.output)

        results = run_cases(options.cases, run, options.jobs or len(os.sched_getaffinity(0)))
    return "\n".join(machine.describe() for machine in machines.values()), results


def format_table(results: Sequence[Result]) -> str:
    width = max(len(result.case.id) for result in results)
    rows = [
        f"{case.id:{width}}  {verdict:7} {secs:4.0f} s  {detail[:MAX_DETAIL_CHARS]}"
        for case, verdict, secs, detail in sorted(results, key=lambda result: result.case.id)
    ]
    return "\n".join(rows)


def main() -> int:
    options = parse_options()
    started_at = time.monotonic()
    try:
        description, results = run_on_stand_ins(options) if options.stand_ins else run_on_gpu(options)
    except UnusableError as error:
        sys.exit(f"cannot check the GPU: {error}")

    counts = Counter(result.verdict for result in results)
    totals = f"{counts['passed']} passed, {counts['FAILED']} failed, {counts['skipped']} skipped"
    if counts["stopped"]:
        totals += f", {counts['stopped']} stopped"
    text = f"{description}\n\n{format_table(results)}\n\n{totals} in {time.monotonic() - started_at:.0f} s\n"
    (options.output / "results.txt").write_text(text, encoding="utf-8")
    print(f"{text}Each job's output is in {options.output}")
    return int(counts["FAILED"] + counts["stopped"] > 0)


if __name__ == "__main__":
    sys.exit(main())
