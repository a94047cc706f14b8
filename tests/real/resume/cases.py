"""Runs a script in ``programs``, and compares its models with those of an undisturbed run."""

import json
import os
import re
import shlex
from dataclasses import dataclass
from pathlib import Path

from tests.loopback.forking import start_server
from tests.real.frameworks.cases import ENVIRON, PRELOADED, FrameworkTestCase
from tests.real.torch.cases import LONG
from tests.support.releases import extract
from tools import trainer_env

PROGRAMS = Path(__file__).parent / "programs"
RELEASE_0_9 = "0be2cb7c"
RELEASE_0_10 = "a385c20b"
RELEASE_VARIABLE = "TRANSFORMERS_UNDER_TEST"
"""``make trainer-versions`` sets this to run tests with another release of transformers in place of the newest."""


@dataclass
class Result:
    status: int
    steps: list[int]
    evaluations: list[int]
    models: list[str]
    console: str
    cause: str

    @property
    def warnings(self):
        return re.findall(r"^flodl-tw: warning: (.*)", self.console, re.MULTILINE)

    @property
    def corrections(self):
        return re.findall(r"^flodl-tw: (?!warning: |resuming from |starting at )(.*)", self.console, re.MULTILINE)


def list_steps(first, last):
    return list(range(first, last + 1))


def kill_after(*steps):
    return [["step", step, 0, "SIGKILL"] for step in steps]


def select_release(release, *ranks):
    """Return the ``sites`` with which these ranks run an earlier release."""
    return dict.fromkeys(ranks, str(extract(release) / "flodl_tw/agent/rank_site"))


def take_numbers(path):
    numbers = list(map(int, path.read_text().split())) if path.exists() else []
    path.unlink(missing_ok=True)
    return numbers


def read_files(directory):
    return {path: path.read_bytes() for path in directory.glob("*/checkpoint-*/*") if path.is_file()}


class ResumeTestCase(FrameworkTestCase):
    environ = ENVIRON
    preloaded = PRELOADED
    script = "unaware.py"
    references = {}

    @property
    def server(self):
        environ = {name: value for name, value in self.environ.items() if name != "PYTHONPATH"}
        return start_server(*self.preloaded, python=self.python, **environ)

    def setUp(self):
        super().setUp()
        self.directory = self.create_temp_dir()
        self.variables = {}

    def launch(self, options="", *, ranks=2, directory=None, has_option=True, words="", **case):
        """Run the program to its end in the test's directory."""
        directory = directory or self.directory
        for path in directory.glob("model-*"):
            path.unlink()
        program = self.program(PROGRAMS / self.script, *words.split())
        flags = [f"--nproc-per-node={ranks}", "--restart-backoff=0", *options.split(), *["--auto-resume"] * has_option]
        environ = self.environ | {"CASE": json.dumps(case), "HOME": str(directory), "LOGLEVEL": "WARNING"}
        environ |= self.variables
        command = self.command("launch", *flags, "--no-python", *program, environ=environ, cwd=directory)
        status = command.wait(LONG)
        self.assert_no_internal_error(command)
        steps, evaluations = (take_numbers(directory / name) for name in ("steps", "evaluations"))
        models = [path.read_text() for path in sorted(directory.glob("model-*"))]
        return Result(status, steps, evaluations, models, command.err, command.cause if status else "")

    def crash(self, **case):
        """Leave checkpoints 5 and 10."""
        result = self.launch(faults=[["step", 13, 0, "SIGKILL"]], **case)
        self.assertEqual(result.steps, list_steps(1, 13), result.console)
        return result

    def list_saved(self):
        return sorted(int(path.name.partition("-")[2]) for path in self.directory.glob("out/checkpoint-*"))

    def assert_undisturbed(self, result, *, ranks=2, **case):
        """Check that a launch succeeded with the models that the same case gives without faults or the option."""
        self.assertEqual(result.status, 0, result.console)
        case.pop("faults", None)
        key = json.dumps([self.python, self.script, ranks, case], sort_keys=True)
        if key not in self.references:
            reference = self.launch(ranks=ranks, directory=self.create_temp_dir(), has_option=False, **case)
            self.assertTrue(reference.status == 0 and reference.models, reference.console)
            self.references[key] = reference.models
        self.assertEqual(result.models, self.references[key], result.console)

    def assert_refused(self, reason, options="", **case):
        """Check that a launch fails before its first step, and leaves the checkpoints alone. Return its message."""
        before = read_files(self.directory)
        result = self.launch(options, **case)
        self.assertEqual((result.status, result.steps, result.models), (1, [], []), result.console)
        self.assertIn(reason, result.cause)
        self.assertEqual(read_files(self.directory), before)
        return result.cause

    def override(self, message):
        """Do what the command in a refusal does."""
        command, path = shlex.split(message.partition(", run: ")[2].splitlines()[0])
        self.assertEqual(command, "touch")
        Path(path).touch()

    def assert_stop_loses_nothing(self, last_step, **case):
        """Check that a fault stops the first launch after ``last_step``, and that the next repeats no step."""
        stopped = self.launch(**case)
        self.assertEqual((stopped.steps, stopped.models), (list_steps(1, last_step), []), stopped.console)
        self.assertNotEqual(stopped.status, 0)
        self.assertNotIn("Traceback", stopped.console)
        saves = re.findall(r"^flodl-tw: saved .*/checkpoint-([0-9]+); exiting", stopped.console, re.MULTILINE)
        self.assertEqual(saves, [str(last_step)], stopped.console)
        resumed = self.launch(**case)
        self.assertEqual(resumed.steps[:1] or [last_step + 1], [last_step + 1], resumed.console)
        self.assert_undisturbed(resumed, **case)
        return stopped, resumed


class OwnChoiceTestCase(ResumeTestCase):
    """Runs ``programs/own_choice.py``, by default on one rank and without the option. An epoch has five steps."""

    script = "own_choice.py"
    release = os.environ.get(RELEASE_VARIABLE)
    """That of transformers, unless it is the newest."""

    def setUp(self):
        if self.release:
            self.environment = trainer_env.get_directory(self.release)
        if self.is_before(4, 47):
            self.environ = self.environ | {"TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD": "1"}
        super().setUp()

    def is_before(self, *version):
        return bool(self.release) and tuple(map(int, self.release.split("."))) < version

    def launch(self, options="", *, ranks=1, has_option=False, **case):
        return super().launch(options, ranks=ranks, has_option=has_option, **case)

    def assert_undisturbed(self, result, *, ranks=1, has_option=False, **case):
        super().assert_undisturbed(result, ranks=ranks, **case)

    def restart(self, *steps, faults=(), **case):
        """Run a job whose rank 0 is killed after each of these steps."""
        faults = [*kill_after(*steps), *faults]
        return self.launch(f"--max-restarts {len(faults)}", faults=faults, **case)

    def assert_exact(self, *steps, **case):
        result = self.restart(*steps, **case)
        self.assert_undisturbed(result, **case)
        return result

    def requeue(self, count=1, job="7"):
        """Make the next launches a run of this Slurm job."""
        self.variables = {"SLURM_JOB_ID": job, "SLURM_RESTART_COUNT": str(count)}

    def start_afresh(self):
        self.directory = self.create_temp_dir()
        self.variables = {}
