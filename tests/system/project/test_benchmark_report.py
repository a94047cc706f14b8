"""The benchmarks' command lines and arithmetic, and ``report.py`` with canned results instead of training jobs."""

from __future__ import annotations

import io
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import unittest
from contextlib import redirect_stdout
from pathlib import Path
from xml.etree import ElementTree

from benchmarks import goodput, probe
from benchmarks.figures import Row, draw_chart, format_table
from benchmarks.report import PAGES, SECTIONS
from tests.support.repository import ROOT

CANNED = {
    "restart": "print_row('Trainer: SIGKILL to first step, warm', [0.5], [5], 's', '')",
    "goodput": "print_row('total, warm; baseline: torchrun', [60], [20], 's', '')",
    "tls": "print_row('partial', [1], [1], '', ''); raise SystemExit(1)",
}
PARSE_ONLY = """
import argparse, runpy, shlex, sys

parse = argparse.ArgumentParser.parse_args
argparse.ArgumentParser.parse_args = lambda *args: parse(*args) and sys.exit(0)
for command in sys.argv[1:]:
    sys.argv = shlex.split(command, comments=True)
    try:
        runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
    except SystemExit as error:
        assert error.code == 0, command
    else:
        sys.exit(f"{command} has no command line")
"""


def list_benchmarks() -> list[str]:
    scripts = {path.stem for path in ROOT.glob("benchmarks/*.py") if '"__main__"' in path.read_text()}
    return sorted(scripts - {"peer", "report"})


class CommandLineTests(unittest.TestCase):
    def test_benchmarks_have_help_and_accept_the_documented_commands(self) -> None:
        names = list_benchmarks()
        paths = (*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), ROOT / "benchmarks/README.md")
        pages = "".join(path.read_text() for path in paths)
        self.assertIsNone(re.search(r"python3? benchmarks/", pages))
        commands = re.findall(r"-m (benchmarks\.[a-z][^`\n]*)", pages)
        self.assertIn("benchmarks.join", commands)
        commands += [f"benchmarks.{section.command}" for section in SECTIONS.values()]
        commands += [f"benchmarks.{name} {flag}" for name in names for flag in ("--help", "--smoke")]
        argv = [sys.executable, "-c", PARSE_ONLY, *commands]
        result = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, timeout=120)
        self.assertEqual(result.returncode, 0, result.stderr)
        usages = re.findall(r"usage: python -m benchmarks\.(\w+)", result.stdout)
        # A documented command may ask for help too, and those come first.
        self.assertEqual(usages[-len(names) :], names)


class ArithmeticTests(unittest.TestCase):
    def compute_cost(self, resumed: int) -> goodput.Cost:
        """Fail in step 5 at 5 s, stop at 8 s and resume at 12 s, with steps of one second."""
        reference = [goodput.Step(number, 1, number) for number in range(10)]
        steps = reference[:6] + [goodput.Step(number, 2, 12 + number - resumed) for number in range(resumed, 10)]
        return goodput.compute_cost(steps, 5, 9, 8, reference)

    def test_cost_includes_recomputed_steps(self) -> None:
        self.assertEqual(self.compute_cost(resumed=3), goodput.Cost(9, detection=3, restart=4, recomputation=2))

    def test_step_saved_by_a_planned_stop_is_not_lost(self) -> None:
        self.assertEqual(self.compute_cost(resumed=6), goodput.Cost(6, detection=2, restart=4, recomputation=0))

    def test_unrecovered_run_is_counted_and_has_no_total(self) -> None:
        schedule, cost = goodput.create_schedule(1, ["crash", "hang"], 50), self.compute_cost(resumed=3)
        table = goodput.tabulate([("warm", schedule, [cost]), ("torchrun", schedule, [cost, cost])])
        with redirect_stdout(io.StringIO()) as output:
            table.print()
        self.assertIn("| Total, warm |  | 18 s |", output.getvalue())
        self.assertIn("| Unrecovered runs, warm | 1 | 0 |", output.getvalue())

    def test_pause_of_10_ms_per_second_costs_one_percent(self) -> None:
        times = [ms / 1000 for ms in range(3000) if not 200 <= ms % 1000 < 210]
        cost, margin = probe.estimate_cost(times, [0.1, 1.1, 2.1], [0.5, 1.5, 2.5])
        self.assertAlmostEqual(cost, 1)
        self.assertAlmostEqual(margin, 0)


class FigureTests(unittest.TestCase):
    def test_each_baseline_has_a_ratio_column_that_keeps_small_ratios(self) -> None:
        table = format_table([Row("imports", "s", {"flodl-tw": [0.01], "cold": [5], "bare": [0.004]})])
        header, _, line = table.splitlines()
        self.assertEqual(header, "| Measurement | flodl-tw | cold | Ratio to cold | bare | Ratio to bare |")
        self.assertEqual(line, "| Imports | 0.01 s | 5 s | 0.0020 | 0.004 s | 2.50 |")

    def test_chart_claims_no_gain_within_the_noise(self) -> None:
        chart = draw_chart("", [("Startup", Row("startup", "s", {"flodl-tw": [8.1], "torchrun": [10]}))], "torchrun")
        self.assertIn("within noise", chart)
        self.assertNotIn("&#215;", chart)


class IndexTests(unittest.TestCase):
    def test_every_section_has_one_table(self) -> None:
        blocks = re.findall(r"<!-- (\w+) -->", "".join((ROOT / page).read_text() for page in PAGES))
        self.assertEqual({name: blocks.count(name) for name in SECTIONS}, dict.fromkeys(SECTIONS, 1))

    def test_index_lists_every_benchmark(self) -> None:
        listed = re.findall(r"(?m)^- \[.+\]\((\w+\.py)\)", (ROOT / "benchmarks/README.md").read_text())
        self.assertCountEqual(listed, [f"{name}.py" for name in list_benchmarks()])


class ReportTests(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(ROOT / "benchmarks", self.root / "benchmarks")
        (self.root / "docs").mkdir()
        self.pages = [*PAGES, "docs/performance.json", "docs/performance.svg"]
        for page in self.pages:
            shutil.copy(ROOT / page, self.root / page)

    def run_report(self, *args: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "benchmarks.report", *args]
        environ = {**os.environ, "PYTHONPATH": str(ROOT)}
        return subprocess.run(command, cwd=self.root, env=environ, capture_output=True, text=True, timeout=120)

    def test_published_figures_match_the_saved_results(self) -> None:
        self.assertEqual(self.run_report("--render").returncode, 0)
        for page in self.pages:
            self.assertEqual((ROOT / page).read_text(), (self.root / page).read_text(), "run `make docs`")

    def test_scale_section_has_a_column_for_each_measurement(self) -> None:
        figures = {"crash: time to restart": 9, "crash: controller CPU": 2}
        rows = [[name, "s", {"flodl-tw": [value]}] for name, value in figures.items()]
        results = {"scale": {"command": "scale.py", "machine": "a test machine", "rows": rows}}
        (self.root / "docs/performance.json").write_text(json.dumps(results))
        page = self.root / "docs/performance.md"
        page.write_text("<!-- scale -->\n<!-- end -->\n")
        self.assertEqual(self.run_report("--render").returncode, 0)
        table = "| Case | Time to restart | Controller CPU |\n| --- | --- | --- |\n| Crash | 9 s | 2 s |\n\n"
        self.assertIn(table, page.read_text())

    def test_failed_section_keeps_its_results_and_the_others_are_published(self) -> None:
        for name, patch in CANNED.items():
            (self.root / f"benchmarks/{name}.py").write_text(f"from benchmarks.shared import print_row\n{patch}")
        saved = self.root / "docs/performance.json"
        earlier = {"command": "tls.py", "machine": "a test machine", "rows": [["earlier", "s", {"flodl-tw": [7]}]]}
        scores = earlier | {"rows": [["right rank", "of 9", {"flodl-tw": [8], "torchrun": [4]}]]}
        saved.write_text(json.dumps({"tls": earlier, "diagnosis": scores}))
        result = self.run_report("restarts", "tls", "goodput")
        self.assertEqual(result.returncode, 1)
        self.assertRegex(result.stderr, "results: tls$")
        self.assertEqual(json.loads(saved.read_text())["tls"], earlier)
        page = "".join((self.root / name).read_text() for name in PAGES)
        self.assertIn("| Trainer: SIGKILL to first step, warm | 0.5 s | 5 s | 0.10 |", page)
        self.assertIn("| Right rank | 8 of 9 | 4 of 9 |\n\nMeasured on a test machine.\n", page)
        self.assertIn("The chart lacks 'command to first step, warm'", result.stdout)
        self.assertIn("docs/performance.svg", (self.root / "README.md").read_text())
        labels = ElementTree.parse(self.root / "docs/performance.svg").findall("{*}text")
        bars = [(label.text, label.get("text-anchor")) for label in labels if label.text.endswith("×")]
        self.assertEqual(bars, [("3.0×", "end"), ("10.0×", "start")])
