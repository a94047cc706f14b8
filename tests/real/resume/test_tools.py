"""Fine-tuning tools, unmodified, end with the weights of an undisturbed run after kills and stops."""

import functools
import json
import os
import random
import signal
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

from tests.loopback.agents import BASE
from tests.loopback.forking import start_server
from tests.loopback.process import until
from tests.real.frameworks.cases import ENVIRON, FrameworkTestCase
from tests.real.resume import tools
from tests.real.resume.cases import list_steps, take_numbers
from tests.real.torch.cases import LONG
from tests.support import fork_server
from tests.support.full import full_only

RUN_MODULE = "import runpy, sys; runpy.run_module(sys.argv.pop(1), run_name='__main__', alter_sys=True)"
SITE = Path(__file__).parent / "site"


class ToolTestCase(FrameworkTestCase):
    def prepare(self, tool):
        """Create the tool's inputs, and train once without the option."""
        self.tool = tool
        self.environment = tool.environment.directory
        super().setUp()
        self.directory = self.create_temp_dir()
        self.environ = ENVIRON | {"HOME": str(self.directory), "PYTHONPATH": str(SITE), "PYTHON_EXEC": self.python}
        self.environ |= tool.environ
        tools.create_inputs(self.directory, self.get_python(), BASE | self.environ)
        self.wait_for_success(self.launch("", "reference"))
        self.assertEqual(self.take_steps(), list_steps(1, tools.STEPS))
        self.reference = tool.read_model(self.directory / "reference")
        self.assertTrue(self.reference)

    def get_python(self):
        """Return the command of an interpreter that has already imported the tool's libraries, if it allows that."""
        if not self.tool.preloaded:
            return (self.python,)
        environ = {name: value for name, value in ENVIRON.items() if name != "PYTHONPATH"}
        server = start_server(*self.tool.preloaded, python=self.python, **environ)
        return (self.python, "-IS", fork_server.__file__, "run", server)

    def launch(self, options, output_dir="out", *, fresh=False):
        """Start two ranks. With ``fresh``, the command is the one in the guide."""
        if fresh or not self.tool.preloaded:
            program = ("-m", self.tool.module)
        else:
            program = ("--no-python", *self.get_python(), "-c", RUN_MODULE, self.tool.module)
        words = ("--nproc-per-node=2", "--restart-backoff=0", *options.split(), *program)
        arguments = self.tool.list_arguments(output_dir)
        return self.command("launch", *words, *arguments, environ=self.environ, cwd=self.directory)

    def wait_for_success(self, node):
        self.assertEqual(node.wait(LONG), 0, node.err)

    def take_steps(self):
        return take_numbers(self.directory / "steps")

    def hold(self, *steps):
        for step in steps:
            (self.directory / f"hold-{step}").touch()

    def release(self, *steps):
        for step in steps:
            (self.directory / f"hold-{step}").unlink()

    def wait_for_ranks(self, node):
        """Return the PIDs of both ranks once they are being held."""
        paths = [self.directory / f"held-{rank}" for rank in range(2)]

        def are_held():
            self.assertIsNone(node.process.poll(), node.err)
            return all(path.exists() and path.read_text() for path in paths)

        until(are_held, "the ranks", LONG)
        pids = [int(path.read_text()) for path in paths]
        for path in paths:
            path.unlink()
        return pids

    def ask(self, *argv):
        command = self.command(*argv, environ={"HOME": str(self.directory)})
        self.wait_for_success(command)
        return command.out.decode()

    def assert_reported(self, ran):
        """Compare the report of a stopped job with the steps that its optimizer ran."""
        report = json.loads(self.ask("report", "--json"))
        repeated = report["repeated_steps"]
        self.assertEqual((repeated["count"], repeated["is_lower_bound"]), (len(ran) - len(set(ran)), False))
        values = [report["steps"][key] for key in ("step", "saved_step", "total_steps")]
        self.assertEqual(values, [ran[-1], ran[-1], tools.STEPS])

    def assert_survives_a_kill_and_a_stop(self, tool, options="", *, fresh=False):
        self.prepare(tool)
        launch = functools.partial(self.launch, f"--auto-resume --max-restarts 1 {options}", fresh=fresh)
        self.hold(25, 37)
        node = launch()
        victim = self.wait_for_ranks(node)[1]
        # Let only rank 0 finish the step, because the report does not count one that a kill interrupts.
        os.kill(victim, signal.SIGSTOP)
        self.release(25)
        selection = f"--job={json.loads(self.ask('report', '--json'))['job_id']}"
        until(lambda: "step 25 of" in self.ask("status", selection), "the step in the status", LONG)
        os.kill(victim, signal.SIGKILL)
        pids = self.wait_for_ranks(node)
        ran = self.take_steps()
        self.assertEqual(ran, list_steps(1, 25) + list_steps(21, 37), node.err)
        node.send_signal(signal.SIGTERM)
        self.assertNotEqual(node.wait(LONG), 0)
        self.wait_for_exits(pids)
        self.release(37)
        self.assertEqual(len(node.lines("flodl-tw: saved ")), 1, node.err)
        self.assertEqual(tool.read_model(self.directory / "out"), [])
        steps = self.take_steps()
        self.assert_reported(ran + steps)
        self.wait_for_success(launch())
        self.assertEqual(steps + self.take_steps(), list_steps(38, tools.STEPS))
        self.assertEqual(tool.read_model(self.directory / "out"), self.reference)


class ToolTests(ToolTestCase):
    @full_only
    def test_trl(self):
        self.assert_survives_a_kill_and_a_stop(tools.TRL, fresh=True)

    def test_trl_with_lora(self):
        self.assert_survives_a_kill_and_a_stop(tools.TRL_WITH_LORA)

    @full_only
    def test_trl_with_warm_restarts(self):
        self.assert_survives_a_kill_and_a_stop(tools.TRL, "--warm-restart", fresh=True)

    @full_only
    def test_llama_factory(self):
        self.assert_survives_a_kill_and_a_stop(tools.LLAMA_FACTORY)

    @full_only
    def test_swift(self):
        self.assert_survives_a_kill_and_a_stop(tools.SWIFT)

    @full_only
    def test_axolotl(self):
        self.assert_survives_a_kill_and_a_stop(tools.AXOLOTL)

    @full_only
    def test_relora_is_refused_after_its_first_merge(self):
        self.prepare(tools.AXOLOTL)
        with (self.directory / "axolotl.yaml").open("a") as file:
            file.write(tools.RELORA_CONFIG)
        self.hold(25)
        node = self.launch("--auto-resume --max-restarts 3")
        os.kill(self.wait_for_ranks(node)[1], signal.SIGKILL)
        self.release(25)
        self.assertEqual(node.wait(LONG), 1, node.err)
        self.assertIn("unable to resume from step 16 on", node.err)
        self.assertRegex(node.cause, "(?s)checkpoint-20: .*ReLoRA.*not restarting")


@full_only
class RandomFaultTests(ToolTestCase):
    """Each fault follows a random step by a random delay, so it can hit any part of a step or of a save."""

    FAULTS = ("kill rank 0", "kill rank 1", "SIGTERM", "SIGINT", "SIGKILL", "cut save")

    def disturb(self, fault, step, delay, output_dir):
        # The second hold keeps the training from ending first.
        self.hold(step, step + 3)
        node = self.launch(f"--auto-resume --stop-grace {2 if fault == 'cut save' else 100}", output_dir)
        pids = self.wait_for_ranks(node)
        slow = self.directory / "slow"
        if fault == "cut save":
            slow.touch()
        self.release(step)
        time.sleep(delay)
        if fault.startswith("kill"):
            os.kill(pids[int(fault[-1])], signal.SIGKILL)
        else:
            node.send_signal(signal.Signals["SIGTERM" if fault == "cut save" else fault])
        self.assertNotEqual(node.wait(LONG), 0, node.err)
        self.wait_for_exits(pids)
        self.release(step + 3)
        for path in (slow, *self.directory.glob("held-*")):
            with suppress(FileNotFoundError):
                path.unlink()
        self.assertEqual(bool(node.lines("flodl-tw: saved ")), fault in ("SIGTERM", "SIGINT"), (fault, node.err))

    def assert_survives_random_faults(self, tool, seed, count=26):
        self.prepare(tool)
        generator = random.Random(seed)
        faults = Counter()
        while faults.total() < count:
            output_dir = f"out-{faults.total()}"
            last = 0
            # Half of the faults follow a step that is saved.
            while (step := generator.choice((last + generator.randint(1, 6), last // 10 * 10 + 10))) < tools.STEPS - 6:
                fault = self.FAULTS[faults.total() % len(self.FAULTS)]
                self.disturb(fault, step, generator.uniform(0, 0.06), output_dir)
                faults[fault] += 1
                last = max(self.take_steps())
            self.wait_for_success(self.launch("--auto-resume", output_dir))
            self.take_steps()
            self.assertEqual(tool.read_model(self.directory / output_dir), self.reference, (seed, output_dir))

    def test_trl(self):
        self.assert_survives_random_faults(tools.TRL, seed=0)

    def test_trl_with_lora(self):
        self.assert_survives_random_faults(tools.TRL_WITH_LORA, seed=1)
