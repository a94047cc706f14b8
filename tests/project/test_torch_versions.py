"""``make torch-versions``, with stand-ins for pip and pytest."""

import contextlib
import io
import re
import subprocess
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from tests.real.versions import runner
from tests.real.versions.cases import SUITES
from tests.support.repository import ROOT
from tools import torch_env

STANDARD = "2.6.0"


class ReleaseTests(unittest.TestCase):
    def test_every_minor_version_from_the_oldest_to_the_newest_is_listed(self):
        self.assertLessEqual({torch_env.OLDEST, torch_env.NEWEST}, set(torch_env.RELEASES))
        minors = [int(version.split(".")[1]) for version in torch_env.RELEASES]
        self.assertEqual(minors, list(range(6, minors[-1] + 1)))

    def test_manual_names_the_releases(self):
        listed = re.findall(r"\b2\.\d+\.\d+", (ROOT / "docs/testing.md").read_text())
        self.assertLessEqual(set(torch_env.RELEASES), set(listed))
        first, last = (torch_env.RELEASES[index].rpartition(".")[0] for index in (0, -1))
        self.assertIn(f"from {first} to {last}", (ROOT / "README.md").read_text())

    def test_cases_are_existing_tests(self):
        for test in SUITES["all"].values():
            file, case, name = test.split("::")
            self.assertRegex((ROOT / "tests/real" / file).read_text(), rf"(?s)class {case}\(.*def {name}\(")


class ExtraEnvironmentTests(unittest.TestCase):
    def setUp(self):
        self.cache = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.builds = []
        self.enterContext(mock.patch.multiple(torch_env, CACHE=self.cache, VERSIONS=(STANDARD,), DISK_BYTES=0))
        self.enterContext(mock.patch.object(torch_env, "build", self.build))
        self.enterContext(mock.patch("shutil.which"))

    def build(self, version, *pip_options):
        self.builds.append((version, self.list_environments(), *pip_options))
        torch_env.get_directory(version).mkdir()
        (torch_env.get_directory(version) / "complete").write_text(torch_env.recipe(version))

    def list_environments(self):
        return {path.name.removeprefix("torch-") for path in self.cache.iterdir() if path.is_dir()}

    def use(self, *versions):
        for version in versions:
            with torch_env.use_environment(version) as python:
                self.assertEqual(python, torch_env.python_with(version))

    def test_previous_extra_is_removed_before_the_next_is_built(self):
        self.use(STANDARD, "2.7.1", "2.8.0", STANDARD, "2.8.0")
        extras = [(version, {STANDARD}, "--no-cache-dir") for version in ("2.7.1", "2.8.0")]
        self.assertEqual(self.builds, [(STANDARD, set()), *extras])
        self.assertEqual(self.list_environments(), {STANDARD, "2.8.0"})

    def test_environment_that_was_built_for_another_purpose_stays(self):
        torch_env.ensure_environment("2.9.1")
        self.use("2.9.1", "2.10.0", "2.11.0")
        self.assertEqual(self.list_environments(), {"2.9.1", "2.11.0"})

    def test_failed_build_does_not_claim_its_release(self):
        with mock.patch.object(torch_env, "build", side_effect=torch_env.BuildError):
            self.assertRaises(torch_env.BuildError, self.use, "2.9.1")
        torch_env.ensure_environment("2.9.1")
        self.use("2.10.0")
        self.assertEqual(self.list_environments(), {"2.9.1", "2.10.0"})

    def test_extra_that_has_become_the_newest_stays(self):
        self.use("2.17.0")
        with mock.patch.object(torch_env, "VERSIONS", (STANDARD, "2.17.0")):
            self.use("2.9.1")
        self.assertEqual(self.list_environments(), {"2.9.1", "2.17.0"})

    def test_remains_of_a_killed_build_are_removed(self):
        self.use("2.7.1")
        torch_env.get_directory("2.7.1").rename(torch_env.get_build_directory("2.7.1"))
        self.use("2.8.0")
        self.assertEqual(self.list_environments(), {"2.8.0"})


class RunnerTests(unittest.TestCase):
    def setUp(self):
        self.details = {}
        """For a release, what the report says about its first test, or None if pytest writes no report."""
        self.use_environment = self.enterContext(mock.patch.object(runner, "use_environment"))
        self.enterContext(mock.patch("subprocess.run", self.run_pytest))
        self.output = self.enterContext(contextlib.redirect_stdout(io.StringIO()))

    def run_pytest(self, command, env, **options):
        version = env["TORCH_UNDER_TEST"]
        report = next(word.partition("=")[2] for word in command if word.startswith("--junitxml="))
        first, *others = (word.rpartition("::")[2] for word in command if "::" in word)
        details = self.details.get(version, "")
        if details is not None:
            passed = "".join(f'<testcase name="{name}"/>' for name in others)
            Path(report).write_text(f'<testsuite><testcase name="{first}">{details}</testcase>{passed}</testsuite>')
        return subprocess.CompletedProcess(command, 0, f"pytest's output for {version}", "")

    def read_rows(self):
        return [" ".join(line.split()[:-2]) for line in self.output.getvalue().splitlines() if line.startswith("2.")]

    def test_each_release_gets_a_row(self):
        self.assertEqual(runner.main([]), 0)
        self.assertEqual(self.read_rows(), [version + " ok" * len(SUITES["all"]) for version in torch_env.RELEASES])
        self.assertNotIn("pytest's output", self.output.getvalue())

    def test_case_that_fails_or_does_not_run_fails_the_target_after_the_other_releases(self):
        for details, row in (
            ("<failure/>", "FAILED ok ok"),
            ("<error/>", "FAILED ok ok"),
            ("<skipped/>", "NOT RUN ok ok"),
            (None, "NOT RUN NOT RUN NOT RUN"),
        ):
            self.details["2.8.0"] = details
            self.assertEqual(runner.main(["--suite=gloo", "2.8.0", "2.9.1"]), 1)
            self.assertEqual(self.read_rows()[-2:], [f"2.8.0 {row}", "2.9.1 ok ok ok"])
        self.assertEqual(self.output.getvalue().count("pytest's output for 2.8.0"), 4)

    def test_release_that_cannot_be_built_fails_the_target(self):
        self.use_environment.side_effect = [torch_env.BuildError("no wheel"), mock.MagicMock()]
        self.assertEqual(runner.main(["--suite=gloo", "2.8.7", "2.9.1"]), 1)
        self.assertEqual(self.read_rows(), ["2.8.7 NOT RUN NOT RUN NOT RUN", "2.9.1 ok ok ok"])
        self.assertIn("no wheel", self.output.getvalue())

    def test_malformed_release_is_refused_before_any_build(self):
        for version in ("2.9", "2.8.0,2.9.1", "../2.9.1"):
            with contextlib.redirect_stderr(io.StringIO()) as errors, self.assertRaises(SystemExit):
                runner.main(["2.8.0", version])
            self.assertIn(repr(version), errors.getvalue())
        self.use_environment.assert_not_called()
