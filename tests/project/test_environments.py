"""The packages that the tools install and the commands that they run, without running any."""

from __future__ import annotations

import contextlib
import importlib.util
import io
import os
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path
from types import ModuleType
from unittest import mock

from tools import conda, demo, environments, torch_env


def load_torch_env(minor: int) -> ModuleType:
    """Return a copy of ``torch_env`` as Python 3.``minor`` would import it."""
    module = importlib.util.module_from_spec(torch_env.__spec__)
    with mock.patch.object(sys, "version_info", (3, minor, 0)):
        torch_env.__spec__.loader.exec_module(module)
    return module


class TorchRequirementTests(unittest.TestCase):
    def list_demo_requirements(self, minor: int) -> set[str]:
        module = load_torch_env(minor)
        module.python_with = mock.Mock(return_value=None)
        module.ensure_environment = mock.Mock()
        with (
            mock.patch.object(demo, "torch_env", module),
            mock.patch("shutil.which", return_value=None),
            contextlib.redirect_stdout(io.StringIO()),
        ):
            demo.find_torch()
        return set(module.list_requirements(*module.ensure_environment.call_args.args))

    def test_python_3_15_gets_releases_that_have_wheels_for_it(self) -> None:
        pins = dict(each.split("==") for each in self.list_demo_requirements(15))
        self.assertGreaterEqual(tuple(map(int, pins["numpy"].split("."))), (2, 5, 2))
        self.assertGreaterEqual(tuple(map(int, pins["torch"].split("."))), (2, 15))

    def test_only_a_release_without_a_wheel_gets_an_older_python(self) -> None:
        for minor, count in ((10, 0), (13, 0), (14, 3), (15, 9)):
            module = load_torch_env(minor)
            older = tuple(filter(module.needs_older_python, module.RELEASES))
            self.assertEqual(older, module.RELEASES[:count])
            self.assertFalse(module.needs_older_python(module.UNPINNED))

    def test_older_python_gets_a_numpy_that_has_a_wheel_for_it(self) -> None:
        module = load_torch_env(15)
        self.assertEqual(module.list_requirements("2.6.0"), load_torch_env(11).list_requirements("2.6.0"))
        self.assertIn("Python 3.11\n", module.recipe("2.6.0"))

    def test_demo_installs_unpinned_releases_on_an_untested_python(self) -> None:
        newest = int(environments.PYTHONS["newest"].removeprefix("3."))
        self.assertLessEqual({"torch", "numpy"}, self.list_demo_requirements(newest + 1))


class CondaEnvironmentTests(unittest.TestCase):
    def setUp(self) -> None:
        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.run_command = stack.enter_context(mock.patch("subprocess.run"))
        stack.enter_context(mock.patch.object(environments, "ROOT", self.directory))

    def test_environment_is_created_again_only_after_a_failure_or_for_other_packages(self) -> None:
        prefix = self.directory / "cache" / "python"
        self.run_command.side_effect = subprocess.CalledProcessError(1, "micromamba")
        self.assertRaises(subprocess.SubprocessError, conda.ensure_python, prefix, "python=3.11")
        self.run_command.side_effect = lambda *args, **options: prefix.mkdir()
        for spec in ("python=3.11", "python=3.11", "python=3.12"):
            self.assertEqual(conda.ensure_python(prefix, spec), prefix / "bin" / "python")
        specs = [call.args[0][-1] for call in self.run_command.call_args_list]
        self.assertEqual(specs, ["python=3.11", "python=3.11", "python=3.12"])

    def test_newest_python_runs_make_test_too(self) -> None:
        with mock.patch.dict(os.environ, PYTHON="python3.12", MAKEFLAGS="PYTHON=python3.12"):
            environments.Environment("newest", self.directory).test([])
        _, end_to_end, internals, _, make, others = self.run_command.call_args_list
        python, *arguments = end_to_end.args[0]
        self.assertIn("tests/real/torch/test_end_to_end.py", arguments)
        self.assertIn("tests/loopback/net/test_stale_events.py", internals.args[0])
        self.assertEqual(make.args[0], ("make", "test"))
        self.assertIn("tests", others.args[0])
        self.assertNotIn("--ignore=tests/unit", others.args[0])
        environ = make.kwargs["env"]
        self.assertEqual(os.get_exec_path(environ)[0], str(python.parent))
        self.assertFalse(environ.get("PYTHON") or environ.get("MAKEFLAGS"))

    def test_lowest_python_runs_launch_forwarding_and_drain(self) -> None:
        environments.Environment("lowest", self.directory).test([])
        arguments = " ".join(str(each) for call in self.run_command.call_args_list for each in call.args[0])
        self.assertRegex(arguments, "launch/test_launch.py .*loopback/forwarding .*daemon/test_drain.py")
