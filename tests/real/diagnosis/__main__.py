"""Run the corpus of faulty and healthy jobs, and score the launcher's final messages.

The exit status is 1 if `flodl-tw launch` misses an expectation, or if a job never reaches its injected condition.
"""

from __future__ import annotations

import argparse
import resource
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.real.diagnosis.case import Case
from tests.real.diagnosis.cluster import find_obstacle
from tests.real.diagnosis.corpus import CASES
from tests.real.diagnosis.pythons import OTHER_PYTHONS, ensure_interpreter, ensure_other_interpreter
from tests.real.diagnosis.runner import run_case
from tests.real.diagnosis.scoring import LAUNCH, TORCHRUN, Score, find_missing_facts, score
from tests.real.diagnosis.services import find_disk_obstacle
from tests.support.isolation import isolate_network
from tools.torch_env import NEWEST, VERSIONS, BuildError

LABELS = {
    "right_rank": "right rank",
    "right_cause": "right cause",
    "user_line": "user's line",
    "cause_or_line": "cause or line",
    "facts": "expected facts",
    "extras": "warning, hint or dump",
    "healthy_rank_blamed": "healthy rank blamed",
    "healthy_job_killed": "healthy job killed",
    "not_injected": "not injected",
}


class Trial(NamedTuple):
    case: Case
    version: str
    launcher: str
    repetition: int


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.real.diagnosis", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="case names or patterns, such as 'machine-*'")
    parser.add_argument("--ci", action="store_true", help="run a subset, with NCCL on both torch versions")
    parser.add_argument("--torchrun", action="store_true", help="also run each case under torchrun")
    parser.add_argument("--repeat", type=int, default=1, metavar="N", help="run each case N times")
    versions = parser.add_mutually_exclusive_group()
    versions.add_argument("--torch", choices=VERSIONS, help="Trainer and Lightning need the newest, the default")
    versions.add_argument("--python", choices=OTHER_PYTHONS, help="run the ranks in this Python, with the newest torch")
    parser.add_argument("--jobs", type=int, default=1, metavar="N", help="run N cases at a time")
    options = parser.parse_args()
    for name in options.names:
        if not any(fnmatch(case.name, name) for case in CASES):
            parser.error(f"{name!r} matches no case; choose from {', '.join(case.name for case in CASES)}")
    if (count := min(options.repeat, options.jobs)) < 1:
        parser.error(f"{count} is too low; --repeat and --jobs must be at least 1")
    return options


def list_trials(options: argparse.Namespace) -> list[Trial]:
    trials = []
    for case in CASES:
        if not any(fnmatch(case.name, name) for name in options.names or ["*"]) or (options.ci and not case.in_ci):
            continue
        uses_each_torch = options.ci and case.uses_nccl and not case.machine and not options.python
        defaults = VERSIONS if uses_each_torch else [NEWEST]
        trials += [
            Trial(case, version, launcher, repetition)
            for version in ([options.torch] if options.torch else defaults)
            if version == NEWEST or not case.needs_frameworks
            for repetition in range(1, options.repeat + 1)
            for launcher in ([LAUNCH, TORCHRUN] if options.torchrun else [LAUNCH])
        ]
    return trials


def omit_impossible(trials: list[Trial], is_strict: bool) -> list[Trial]:
    """Omit the cases whose namespaces, cgroup or disk this machine does not permit. If ``is_strict``, exit instead."""
    requirements = (
        (lambda case: case.machine and not case.machine.has_memory_limit, partial(find_obstacle, needs_cgroup=False)),
        (lambda case: case.machine and case.machine.has_memory_limit, partial(find_obstacle, needs_cgroup=True)),
        (lambda case: case.disk, find_disk_obstacle),
    )
    for is_affected, check in requirements:
        affected = [each for each in trials if is_affected(each.case)]
        if affected and (obstacle := check()):
            problem = f"{', '.join(sorted({trial.case.name for trial in affected}))}: {obstacle}"
            if is_strict or affected == trials:
                sys.exit(f"cannot run {problem}")
            print(f"skipping {problem}", file=sys.stderr)
            trials = [trial for trial in trials if trial not in affected]
    return trials


def run_trial(trial: Trial, python: Path, output: Path) -> tuple[Score, int]:
    """Return the score, and the number of lines in the final message."""
    case, version, launcher, repetition = trial
    directory, started_at = output / f"{case.name}.{version}.{launcher}.{repetition}", time.monotonic()
    outcome = run_case(case, launcher, python, directory)
    result = score(case, outcome)
    # List the criteria that would be a miss on their own.
    notes = [
        LABELS[name] if value else f"lacks {LABELS[name]}"
        for name, value in asdict(result).items()
        if Score(**{name: value}).is_miss
    ]
    notes += [f"{sorted(fact.ranks)} {fact.description}" for fact in find_missing_facts(case, outcome)]
    notes += ["did not exit"] if outcome.status is None else []
    row = f"{'MISS' if result.is_miss else 'ok':4} {case.name:28} {version:6} {launcher:8}"
    row = f"{row} {time.monotonic() - started_at:3.0f} s  {'; '.join(notes)}".rstrip()
    (directory / "score.txt").write_text(f"{row}\n{outcome.message}\n")
    print(f"{row}\n", end="", flush=True)
    return result, len(outcome.message.splitlines())


def print_totals(scores: dict[Trial, Score], lengths: dict[Trial, int]) -> None:
    launchers = sorted({trial.launcher for trial in scores})
    print(f"\n{'':22}", *(f"{launcher:>10}" for launcher in launchers))
    for name, label in LABELS.items():
        cells = []
        for launcher in launchers:
            values = [getattr(result, name) for trial, result in scores.items() if trial.launcher == launcher]
            total = len(values) - values.count(None)
            cells.append(f"{values.count(True)}/{total}" if total else "-")
        print(f"{label:22}", *(f"{cell:>10}" for cell in cells))
    totals = [sum(count for trial, count in lengths.items() if trial.launcher == launcher) for launcher in launchers]
    print(f"{'lines of messages':22}", *(f"{total:>10}" for total in totals))


def main() -> int:
    options = parse_options()
    trials = list_trials(options)
    if not trials:
        sys.exit("--ci or --torch excludes every named case; omit it")
    if options.python:
        pythons = {NEWEST: ensure_other_interpreter(options.python)}
    else:
        pythons = {version: ensure_interpreter(version) for version in {trial.version for trial in trials}}
    isolate_network()
    trials = omit_impossible(trials, is_strict=options.ci)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    output = Path(tempfile.mkdtemp(prefix="flodl-tw-diagnosis-"))
    print(f"output: {output}", flush=True)
    with ThreadPoolExecutor(options.jobs) as pool:
        results = pool.map(lambda trial: run_trial(trial, pythons[trial.version], output), trials)
        finished = dict(zip(trials, results, strict=True))
    scores = {trial: result for trial, (result, _) in finished.items()}
    print_totals(scores, {trial: length for trial, (_, length) in finished.items()})
    return int(any(each.is_miss if trial.launcher == LAUNCH else each.not_injected for trial, each in scores.items()))


if __name__ == "__main__":
    try:
        sys.exit(main())
    except BuildError as error:
        sys.exit(f"cannot run the corpus: {error}")
