"""What the probe's setup changes in a rank, and what it leaves unchanged."""

from flodl_tw.agent.rank_site.flodl_torch_state import BUFFER_VARIABLE
from tests.loopback.agents import QUOTED_PYTHON, SH, AgentTestCase

PRINT_BUFFER = f"import os; os.system('echo ${{{BUFFER_VARIABLE}-unset}}')"
"""The variable is set with putenv(), so only native code and subprocesses see it."""
"""A rank whose only operation is a send or receive with blocking waits."""


class ProbeSetupTests(AgentTestCase):
    def run_script(self, script, **environ):
        node = self.command("launch", "--standalone", "--no-python", *SH, script, environ=environ)
        self.assertEqual(node.wait(), 0, node.err)
        return node.out.decode().split()

    def test_wrapper_that_does_not_extend_an_empty_pythonpath_does_not_add_the_working_directory(self):
        files = "mkdir scripts; echo 'import os, sys; print(os.getcwd() in sys.path)' > scripts/train.py"
        run = f"{QUOTED_PYTHON} scripts/train.py"
        self.assertEqual(self.run_script(f"{files}; {run}"), ["False"])
        self.assertEqual(self.run_script(f"{files}; PYTHONPATH=$PYTHONPATH:/src {run}", PYTHONPATH="/lib"), ["False"])

    def test_recorder_is_not_enabled_for_a_hidden_torch_or_against_the_users_setting(self):
        root = self.create_temp_dir()
        for name, version in (("old", "2.6.0"), ("new", "2.15.0")):
            (root / name / "torch").mkdir(parents=True)
            (root / name / "torch/version.py").write_text(f"__version__ = '{version}'")
        run = f'{QUOTED_PYTHON} -c "$PROGRAM"'
        path = f"PYTHONPATH=$PYTHONPATH:{root}"
        script = f"{path}/old {run}; {path}/new:{root}/old {run}; {BUFFER_VARIABLE}=0 {path}/old {run}"
        self.assertEqual(self.run_script(script, PROGRAM=PRINT_BUFFER), ["2000", "unset", "0"])
