"""Run a few tests on each supported torch release, and print a row for each. Fail unless every case passes."""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from xml.etree import ElementTree

from tests.real.torch.cases import VERSION_VARIABLE
from tests.real.versions.cases import SUITES
from tests.support.repository import ROOT
from tools.torch_env import RELEASES, BuildError, use_environment

PASSED = "ok"
FAILED = "FAILED"
NOT_RUN = "NOT RUN"


def parse_options(arguments: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.real.versions", description=__doc__)
    parser.add_argument("versions", nargs="*", default=RELEASES, help=f"default: {' '.join(RELEASES)}")
    parser.add_argument("--suite", choices=SUITES, default="all", help="default: %(default)s")
    options = parser.parse_args(arguments)
    for version in options.versions:
        if not re.fullmatch(r"[0-9]+\.[0-9]+\.[0-9]+", version):
            parser.error(f"{version!r} is not a torch release: give all three numbers, and separate releases by spaces")
    return options


def run_release(version: str, cases: dict[str, str]) -> list[str]:
    """Return the outcome of each case with one release."""
    try:
        with use_environment(version):
            outcomes = run_tests(version, list(cases.values()))
    except (BuildError, OSError) as error:
        print(f"cannot test torch {version}: {error}", flush=True)
        outcomes = {}
    return [outcomes.get(test.rpartition("::")[2], NOT_RUN) for test in cases.values()]


def run_tests(version: str, tests: list[str]) -> dict[str, str]:
    """Return the outcomes by the tests' names. Show pytest's output only if a test has not passed."""
    environ = os.environ | {VERSION_VARIABLE: version, "NCCL_TESTS": "1"}
    pytest = (sys.executable, "-m", "pytest", "-n2", "--dist=load", "--maxschedchunk=1", "-rfEs")
    with tempfile.TemporaryDirectory(prefix="flodl-tw-") as directory:
        report = Path(directory, "report.xml")
        command = [*pytest, f"--junitxml={report}", *(f"tests/real/{test}" for test in tests)]
        result = subprocess.run(command, cwd=ROOT, env=environ, capture_output=True, text=True, errors="replace")
        outcomes = read_outcomes(report) if report.exists() else {}

    if list(outcomes.values()) != [PASSED] * len(tests):
        print(result.stdout + result.stderr, flush=True)
    return outcomes


def read_outcomes(report: Path) -> dict[str, str]:
    """Return the outcomes in a JUnit report. A test has a second element if its cleanup fails too."""
    outcomes = {}
    for test in ElementTree.parse(report).iter("testcase"):
        name = test.attrib["name"]
        details = {child.tag for child in test}
        if details & {"failure", "error"}:
            outcomes[name] = FAILED
        else:
            outcomes.setdefault(name, NOT_RUN if "skipped" in details else PASSED)
    return outcomes


def print_table(rows: list[list[str]]) -> None:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(map(str.ljust, row, widths)).rstrip())


def main(arguments: list[str]) -> int:
    options = parse_options(arguments)
    cases = SUITES[options.suite]

    rows = []
    outcomes = []
    for number, version in enumerate(options.versions, 1):
        print(f"testing torch {version} ({number} of {len(options.versions)})", flush=True)
        started_at = time.monotonic()
        row = run_release(version, cases)
        outcomes += row
        rows.append([version, *row, f"{time.monotonic() - started_at:.0f} s"])

    print_table([["torch", *cases, "time"], *rows])
    passed = outcomes.count(PASSED)
    print(f"torch-versions: {passed} passed, {len(outcomes) - passed} failed")
    return int(passed < len(outcomes))
