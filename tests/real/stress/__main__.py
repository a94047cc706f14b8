"""Send the probe days' worth of requests. Fail if a healthy program crashes, freezes or notices."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from flodl_tw.agent.rank_site.sitecustomize import DIRECTORY
from tests.real.nccl import library
from tests.real.stress.agent import HarmError, StressedRank
from tools import framework_env
from tools.conda import ensure_python
from tools.environments import PYTHONS
from tools.torch_env import CACHE

PROGRAMS = Path(__file__).resolve().with_name("programs")
WITHOUT_TORCH = (
    *("finalizers", "threads", "coroutines", "lifetimes", "handlers"),
    *("futures", "settings", "toggles", "hooks", "forks", "exits", "batches", "tracers", "waits"),
)
WITH_TORCH = ("groups", "nccl", "loaders", "skips", "compiler", "checkpoints")
VERSIONS = (PYTHONS["lowest"], "3.11.7", "3.12.1", PYTHONS["newest"])
"""Python 3.11 is the most fragile before 3.11.12, and 3.12 can collect despite ``gc.disable`` before 3.12.3."""
MIN_REQUESTS = 100
MAX_REQUESTS_PER_PROCESS = 5000
"""A long run restarts each program, to cover its startup and exit more often."""


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.real.stress", description=__doc__)
    names = WITHOUT_TORCH + WITH_TORCH
    parser.add_argument("programs", nargs="*", default=names, help=f"default: {', '.join(names)}")
    parser.add_argument("--requests", type=int, default=2000, help="per program and Python; default: %(default)s")
    parser.add_argument("--python", action="append", help=f"an interpreter; default: conda's {', '.join(VERSIONS)}")
    parser.add_argument("--torch-python", help="the interpreter for the programs that need torch")
    parser.add_argument("--site", type=Path, default=DIRECTORY, help="the rank_site directory of another release")
    parser.add_argument("--freeze-secs", type=float, default=120, help="the longest time without a step or a reply")
    parser.add_argument("--jobs", type=int, default=2, help="concurrent programs")
    options = parser.parse_args()
    for name in set(options.programs) - set(names):
        parser.error(f"there is no program {name!r}: choose from {', '.join(names)}")
    for python in filter(None, [*(options.python or ()), options.torch_python]):
        if not shutil.which(python):
            parser.error(f"{python!r} was not found: give the path of a Python interpreter")
    if not (options.site / "flodl_probe.py").exists():
        parser.error(f"--site {options.site} has no probe: give the directory flodl_tw/agent/rank_site")
    if options.requests < MIN_REQUESTS:
        parser.error(f"--requests {options.requests} may omit a kind of request: use at least {MIN_REQUESTS}")
    if options.freeze_secs <= 0:
        parser.error(f"--freeze-secs {options.freeze_secs:g} would fail every program: use a positive number")
    if options.jobs < 1:
        parser.error(f"--jobs {options.jobs} would run nothing: use at least 1")
    return options


def list_cases(options: argparse.Namespace) -> list[tuple[str, str]]:
    """Return each interpreter and program to run, building the interpreters if needed."""
    cases = []
    if names := [name for name in options.programs if name in WITH_TORCH]:
        python = options.torch_python or framework_env.ensure_environment()
        cases += [(python, name) for name in names]
    if names := [name for name in options.programs if name in WITHOUT_TORCH]:
        if not options.python and not shutil.which("micromamba"):
            sys.exit("micromamba was not found; install it, or name an interpreter with --python")
        pythons = options.python or [ensure_python(CACHE / "stress" / each, f"python={each}") for each in VERSIONS]
        cases += [(python, name) for python in pythons for name in names]
    return [(os.path.abspath(shutil.which(python)), name) for python, name in cases]


def get_environ(name: str, site: Path, directory: Path) -> dict[str, str]:
    device = library.get_environ(directory) if name == "nccl" else {}
    return device | {
        "PATH": os.environ["PATH"],
        "HOME": str(directory),
        "TMPDIR": str(directory),
        "PYTHONPATH": str(site.resolve()),
        "TORCHELASTIC_ERROR_FILE": str(directory / "error.json"),
        "WORLD_SIZE": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
    }


def run_case(options: argparse.Namespace, python: str, name: str) -> tuple[int, bool]:
    """Print a program's result. Return its number of requests, and whether it passed."""
    script = PROGRAMS / ("with_torch.py" if name in WITH_TORCH else "without_torch.py")
    started_at = time.monotonic()
    total = 0
    harm = ""
    while total < options.requests and not harm:
        requests = min(max(options.requests - total, MIN_REQUESTS), MAX_REQUESTS_PER_PROCESS)
        with tempfile.TemporaryDirectory(prefix="flodl-tw-", ignore_cleanup_errors=True) as directory:
            rank = StressedRank(Path(directory), requests, options.freeze_secs)
            try:
                rank.run([python, str(script), name], get_environ(name, options.site, Path(directory)))
            except HarmError as error:
                harm = str(error)
        total += rank.replies.total()
    print(f"{python} {name}: {total} requests in {time.monotonic() - started_at:.0f} s, {harm or 'ok'}", flush=True)
    return total, not harm


def main() -> int:
    options = parse_options()
    with ThreadPoolExecutor(options.jobs) as pool:
        results = list(pool.map(lambda case: run_case(options, *case), list_cases(options)))
    passed = sum(has_passed for _, has_passed in results)
    print(f"{sum(requests for requests, _ in results)} requests")
    print(f"stress: {passed} passed, {len(results) - passed} failed")
    return int(passed < len(results))


if __name__ == "__main__":
    sys.exit(main())
