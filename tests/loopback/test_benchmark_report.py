"""Runs ``benchmarks/report.py`` in a copy of the project, with canned results instead of training jobs."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from xml.etree import ElementTree

ROOT = Path(__file__).absolute().parents[2]
CANNED = {
    "restart": "run_launcher = lambda name, *_: dict.fromkeys(ROWS, {'warm': 0.5, 'cold': 10, 'torchrun': 5}[name])",
    "goodput": "find_torchrun = str; measure_ours = lambda *_: Result(990, [1, 2, 3]); "
    "measure_torchrun = lambda *_: Result(330, [4])",
    "flodl": "train = lambda args, is_baseline: Result(8 if is_baseline else 10, 1)",
    "tls": "print_row('partial', [1], [1], '', ''); raise SystemExit(1)",
}


class ReportTests(unittest.TestCase):
    def setUp(self) -> None:
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        shutil.copytree(ROOT / "benchmarks", self.root / "benchmarks")
        (self.root / "docs").mkdir()
        self.pages = [path.relative_to(ROOT) for path in (ROOT / "README.md", *ROOT.glob("docs/performance.*"))]
        for page in self.pages:
            shutil.copy(ROOT / page, self.root / page)

    def run_report(self, *args: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "benchmarks.report", f"--torch-python={sys.executable}", *args]
        environ = {**os.environ, "PYTHONPATH": str(ROOT)}
        return subprocess.run(command, cwd=self.root, env=environ, capture_output=True, text=True, timeout=120)

    def test_published_figures_match_the_saved_results(self) -> None:
        self.assertEqual(self.run_report("--render").returncode, 0)
        for page in self.pages:
            self.assertEqual((ROOT / page).read_text(), (self.root / page).read_text(), "run `make docs`")

    def test_failed_section_keeps_its_results_and_the_others_are_published(self) -> None:
        for name, patch in CANNED.items():
            script = self.root / f"benchmarks/{name}.py"
            script.write_text(script.read_text().replace("\nif __name__", f"\n{patch}\nif __name__"))
        saved = self.root / "docs/performance.json"
        earlier = {"command": "tls.py", "machine": "a test machine", "rows": [["earlier", "s", {"flodl-tw": [7]}]]}
        saved.write_text(json.dumps({"tls": earlier}))
        result = self.run_report("restarts", "tls", "goodput", "flodl")
        self.assertEqual(result.returncode, 1)
        self.assertRegex(result.stderr, "results: tls$")
        self.assertEqual(json.loads(saved.read_text())["tls"], earlier)
        page = (self.root / "docs/performance.md").read_text()
        self.assertIn("| SIGKILL to first step, warm | 0.5 s | 5 s (0.10) |", page)
        self.assertIn("| Hang to next checkpoint | 3 s |  |  |", page)
        self.assertIn("| Training, sync policy | 10 steps/s | 8 steps/s (1.25) |", page)
        self.assertIn("docs/performance.svg", (self.root / "README.md").read_text())
        labels = ElementTree.parse(self.root / "docs/performance.svg").findall("{*}text")
        bars = [(label.text, label.get("text-anchor")) for label in labels if label.text.endswith("×")]
        self.assertEqual(bars, [("10.0×", "start"), ("2.0×", "end"), ("3.0×", "start"), ("1.2×", "start")])
