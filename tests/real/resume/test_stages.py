"""Programs with several trainings give the same results under torchrun and ``flodl-tw launch``.

Each script in ``programs/stages`` is one test, and may set these constants:

    RANKS, OPTIONS   the number of ranks, and further options of ``launch``
    JOBS             the number of jobs that run one after another in the same directory
    EXPLANATION      a pattern for the line that explains why an undisturbed run differs from torchrun's
    IS_ALIKE         whether nothing tells two stages apart, so that one may take no step and say so
    IS_QUICK         whether it runs without FULL=1
"""

import ast
import json
import re
import subprocess
from dataclasses import dataclass, field

from tests.loopback.agents import BASE
from tests.real.resume.cases import PROGRAMS, ResumeTestCase
from tests.real.torch.cases import LONG
from tests.support.full import full_only
from tests.support.ports import free_port

DEFAULTS = {"RANKS": 1, "OPTIONS": "", "JOBS": 1, "EXPLANATION": None, "IS_ALIKE": False, "IS_QUICK": False}
ALIKE_LINE = "the training takes no step after step "
OPTION_LINES = re.compile("starting at step 0|resuming from|--auto-resume is off|warning: ")
"""The option prints these whether or not it changes anything."""


@dataclass
class Outcome:
    has_succeeded: bool
    results: dict
    steps: list[str]
    checkpoints: list[str]
    console: str = field(compare=False, repr=False)


def read_constants(path):
    assignments = (node for node in ast.parse(path.read_text()).body if isinstance(node, ast.Assign))
    values = {getattr(node.targets[0], "id", None): node.value for node in assignments}
    return DEFAULTS | {name: ast.literal_eval(values[name]) for name in DEFAULTS if name in values}


def list_crashes(undisturbed):
    """Return the places at the start, near the end and after the end of each stage."""
    crashes = []
    for name in undisturbed.results:
        steps = [step for step in undisturbed.steps if step.startswith(f"{name}:")]
        crashes += [*steps[:1], *steps[1:][-1:], f"{name}:trained", f"{name}:done"]
    return crashes


class StageTests(ResumeTestCase):
    def run_jobs(self, run, path, constants, crash=""):
        directory = self.create_temp_dir()
        program = self.program(PROGRAMS / "stages_kit.py", str(path))
        console = ""
        for job in range(constants["JOBS"]):
            environ = self.environ | {"HOME": str(directory), "LOGLEVEL": "WARNING", "JOB": str(job), "CRASH": crash}
            status, text = run(program, constants, directory, environ)
            console += text
            if status:
                break

        self.assertEqual((directory / "crashed").exists(), bool(crash), console)
        results = {
            each.name.removeprefix("result-"): json.loads(each.read_text()) for each in directory.glob("result-*")
        }
        checkpoints = sorted(str(each.relative_to(directory)) for each in directory.glob("**/checkpoint-*"))
        return Outcome(not status, results, (directory / "steps").read_text().split(), checkpoints, console)

    def run_launch(self, program, constants, directory, environ):
        options = f"--nproc-per-node={constants['RANKS']} --max-restarts=1 --restart-backoff=0 {constants['OPTIONS']}"
        command = self.command("launch", *options.split(), "--no-python", *program, environ=environ, cwd=directory)
        status = command.wait(LONG)
        self.assert_no_internal_error(command)
        return status, command.err

    def run_torchrun(self, program, constants, directory, environ):
        """Restart by running torchrun again, because its own restart can leave Gloo with stale addresses."""
        for _ in range(2):
            options = f"--nproc-per-node={constants['RANKS']} --master-addr=127.0.0.1 --master-port={free_port()}"
            command = self.program("torchrun.py", *options.split(), "--no-python", *program)
            done = subprocess.run(command, cwd=directory, env=BASE | environ, capture_output=True, timeout=LONG)
            if not done.returncode:
                break
        return done.returncode, done.stderr.decode()

    def check_undisturbed(self, path, constants):
        expected = self.run_jobs(self.run_torchrun, path, constants)
        self.assertTrue(expected.has_succeeded and expected.results, expected.console)
        outcome = self.run_jobs(self.run_launch, path, constants)
        lines = re.findall("^flodl-tw: (.*)", outcome.console, re.MULTILINE)
        corrections = [line for line in lines if not (constants["OPTIONS"] and OPTION_LINES.match(line))]
        if constants["EXPLANATION"] is None:
            self.assertEqual((outcome, corrections), (expected, []), outcome.console)
        else:
            self.assertTrue(outcome.has_succeeded, outcome.console)
            self.assertNotEqual(outcome, expected)
            self.assertRegex("\n".join(corrections), constants["EXPLANATION"])
        return outcome

    def check_crash(self, path, constants, undisturbed, crash):
        outcome = self.run_jobs(self.run_launch, path, constants, crash)
        is_undisturbed = outcome.has_succeeded and outcome.results == undisturbed.results
        is_refused = not outcome.has_succeeded and re.search(r"flodl_resume\.\S+Error: ", outcome.console)
        is_alike = outcome.has_succeeded and constants["IS_ALIKE"] and ALIKE_LINE in outcome.console
        if not (is_undisturbed or is_refused or is_alike):
            expected = self.run_jobs(self.run_torchrun, path, constants, crash)
            message = f"undisturbed: {undisturbed}\n{outcome.console}"
            self.assertEqual(
                (outcome.has_succeeded, outcome.results), (expected.has_succeeded, expected.results), message
            )


def add_test(path):
    constants = read_constants(path)

    def test(self):
        undisturbed = self.check_undisturbed(path, constants)
        for crash in list_crashes(undisturbed):
            with self.subTest(crash=crash):
                self.check_crash(path, constants, undisturbed, crash)

    setattr(StageTests, f"test_{path.stem}", test if constants["IS_QUICK"] else full_only(test))


for script in sorted((PROGRAMS / "stages").glob("*.py")):
    add_test(script)
