"""What ``make``, ``pytest`` and ``trial`` do for someone who has read nothing."""

import shutil
import subprocess
import sys
import unittest
from pathlib import Path

from tests.loopback.agents import BASE, COMMAND_TIMEOUT, QUOTED_PYTHON, AgentTestCase
from tests.support.repository import ROOT

PYTHON = """#!/bin/sh
case "$1 $2" in
"-m venv") mkdir -p "$3/bin" && {{ [ -e "$3/bin/python" ] || ln -s "$0" "$3/bin/python"; }} ;;
-c*) exec {python} -S -c "import sys; sys.version_info = (3, {minor}); $2" ;;
*) echo "3.{minor} $*" ;;
esac
"""
"""Reports a version, installs nothing and, like the real venv module, keeps an existing link."""
LOOPING_TEST = """
import time
def test_loop(subtests):
    with subtests.test():
        assert False
    print("loop", file=open("started", "a"), flush=True)
    while True:
        time.sleep(1)
def test_next():
    print("next", file=open("started", "a"), flush=True)
"""
INTERRUPTED_TEST = """
import os, unittest
class Tests(unittest.TestCase):
    def test(self):
        self.addCleanup(os.mkdir, "cleaned")
        raise KeyboardInterrupt
"""


class CheckoutTestCase(AgentTestCase):
    def setUp(self):
        self.directory = self.create_temp_dir()
        for name in ("Makefile", "pyproject.toml", "constraints.txt"):
            shutil.copyfile(ROOT / name, self.directory / name)

    def run_command(self, *argv):
        environ = BASE | {"PATH": f"{self.directory}:{BASE['PATH']}"}
        return subprocess.run(
            argv, cwd=self.directory, env=environ, capture_output=True, text=True, timeout=COMMAND_TIMEOUT
        )


@unittest.skipUnless(shutil.which("make"), "make is not installed")
class MakeTests(CheckoutTestCase):
    def setUp(self):
        super().setUp()
        for name in ("tests", "benchmarks"):
            (self.directory / name).symlink_to(ROOT / name)
        for name, minor in (("python3", 9), ("python3.10", 10)):
            (self.directory / name).write_text(PYTHON.format(python=QUOTED_PYTHON, minor=minor))
            (self.directory / name).chmod(0o755)

    def test_old_or_missing_python_is_a_one_line_error(self):
        for arguments in ((), ("test",), ("demo",), ("test", "PYTHON=missing")):
            result = self.run_command("make", *arguments)
            self.assertEqual((result.returncode, result.stdout), (2, ""))
            self.assertRegex(result.stderr, r"\A.*3\.10.* PYTHON=.*\n\Z")
            self.assertFalse((self.directory / ".venv").exists())

    def test_python_needs_to_be_named_only_once(self):
        self.assertIn("3.10 -m tools.demo", self.run_command("make", "demo", "PYTHON=python3.10").stdout)
        self.assertIn("3.10 -m pytest", self.run_command("make", "test").stdout)

    def test_retry_replaces_an_old_python_and_keeps_other_files(self):
        self.run_command("python3", "-m", "venv", ".venv")
        installed = self.directory / ".venv/bin/torchrun"
        installed.touch()
        self.assertIn("3.10 -m pytest", self.run_command("make", "test", "PYTHON=python3.10").stdout)
        self.assertTrue(installed.exists())


class TrialTests(CheckoutTestCase):
    def test_missing_dependency_names_the_command_that_installs_it(self):
        (self.directory / "tests").mkdir()
        shutil.copyfile(ROOT / "tests/__init__.py", self.directory / "tests/__init__.py")
        program = "import sys; sys.modules['hypothesis'] = None; from twisted.scripts.trial import run; run()"
        result = self.run_command(sys.executable, "-c", program, "tests")
        self.assertEqual(result.returncode, 1)
        self.assertIn("pip install -e '.[test]'", result.stdout + result.stderr)


class PytestTests(CheckoutTestCase):
    def add_test(self, name, text):
        path = self.directory / "tests" / name / f"test_{Path(name).name}.py"
        path.parent.mkdir(parents=True)
        path.write_text(text)

    def run_pytest(self, *arguments):
        shutil.copyfile(ROOT / "tests/conftest.py", self.directory / "tests/conftest.py")
        # The other plugins would only make each worker start more slowly.
        plugins = ("--disable-plugin-autoload", "-p", "xdist")
        return self.run_command(sys.executable, "-m", "pytest", "--basetemp=temp", *plugins, *arguments)

    def test_plain_pytest_runs_the_quick_suites_in_parallel(self):
        subjects = ("commands", "controller", "daemon", "forwarding", "net", "web")
        quick = {"unit", *(f"loopback/{subject}" for subject in subjects)}
        for name in (*quick, "project", "simulation", "loopback/agent", "system", "real"):
            marker = f"{Path(name).name}.ran"
            self.add_test(name, f"def test(worker_id): assert worker_id != 'master'; open('{marker}', 'x').close()")
        result = self.run_pytest()
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        self.assertEqual({path.stem for path in self.directory.glob("*.ran")}, {Path(name).name for name in quick})

    def test_looping_test_ends_the_suite_with_its_stack(self):
        self.add_test("unit", LOOPING_TEST)
        result = self.run_pytest("-n", "1", "-o", "faulthandler_timeout=3")
        self.assertEqual(result.returncode, 1, result.stdout + result.stderr)
        self.assertRegex(result.stderr, r'test_unit.py", line \d+ in test_loop')
        self.assertEqual((self.directory / "started").read_text(), "loop\n")

    def test_interrupted_test_is_cleaned_up(self):
        self.add_test("unit", INTERRUPTED_TEST)
        result = self.run_pytest("-n", "0")
        self.assertEqual(result.returncode, 2, result.stdout + result.stderr)
        self.assertTrue((self.directory / "cleaned").exists())
