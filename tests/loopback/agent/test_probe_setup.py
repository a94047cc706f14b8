"""What the probe's setup changes in a rank, and what it leaves unchanged."""

import os
import socket
import subprocess
import sys

from flodl_tw.agent.rank_site.flodl_torch_state import BUFFER_VARIABLE
from flodl_tw.agent.rank_site.sitecustomize import SOCKET_VARIABLE, add_to_path
from tests.loopback.agents import COMMAND_TIMEOUT, QUOTED_PYTHON, SH, AgentTestCase

PRINT_BUFFER = f"import os; os.system('echo ${{{BUFFER_VARIABLE}-unset}}')"
"""The variable is set with putenv(), so only native code and subprocesses see it."""
BLOCKING_TRANSFER = """
import sys
state = sys.modules["flodl_torch_state"]
state.SETTLE_SECS = 0
state.read_groups = lambda guard: (["0/0", "0"], True)
state.read_operations = lambda: ([state.NO_OPERATION], False)
print(flush=True)
sys.stdin.read()
"""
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

    def poll_after_blocking_transfer(self, version):
        """Act as the agent of a rank with this release of torch, and return the flags of its probe's reply."""
        site = self.create_temp_dir()
        (site / "torch").mkdir()
        (site / "torch/version.py").write_text(f"__version__ = '{version}'")
        address = f"flodl-tw-test-{os.urandom(8).hex()}"
        environ = {"PYTHONPATH": add_to_path(str(site)), SOCKET_VARIABLE: f"{address} 0 2"}

        with socket.socket(socket.AF_UNIX) as server:
            server.settimeout(COMMAND_TIMEOUT)
            server.bind(f"\0{address}")
            server.listen()
            argv = [sys.executable, "-c", BLOCKING_TRANSFER]
            with subprocess.Popen(argv, env=environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as rank:
                rank.stdout.readline()
                with server.accept()[0] as connection, connection.makefile() as replies:
                    connection.settimeout(COMMAND_TIMEOUT)
                    self.assertEqual(replies.readline(), "rank\t0\n")
                    connection.sendall(b"c")
                    kind, flags, *_ = replies.readline().split("\t")

        self.assertEqual(kind, "counters")
        return flags.split()

    def test_blocking_transfer_ends_startup_unless_the_probe_has_turned_on_the_recorder_of_2_8_or_later(self):
        for version, ends_startup in (("2.7.1", True), ("2.9.1", False), ("2.12.1", True)):
            self.assertEqual("started" in self.poll_after_blocking_transfer(version), ends_startup, version)
