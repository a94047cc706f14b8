"""Torch-free jobs on hosts whose simulated GPUs can break."""

import sys

from tests.loopback.agents import AgentTestCase
from tests.support.gpu_driver import GpuDriver

# Counts collectives as torch does. It waits for the file `go`, then fails on birch if the file says so.
PROGRAM = """\
import os, pathlib, sys, time, types
class Group:
    _device_types = ()
    def _get_sequence_number_for_group(self):
        return 1 + go.exists()
go, host = pathlib.Path(sys.argv[0]).with_name("go"), os.environ["TEST_HOST"]
world = types.SimpleNamespace(pg_names={Group(): "0"}, pg_group_ranks={})
sys.modules["torch.distributed.distributed_c10d"] = types.SimpleNamespace(_world=world)
is_first = os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
print("round", os.environ["TORCHELASTIC_RESTART_COUNT"], flush=True)
while not go.exists():
    time.sleep(0.02)
if go.read_text() == "fail" and host == "birch":
    raise RuntimeError("CUDA error: unspecified launch failure")
if go.read_text() == "fail" and is_first:
    time.sleep(600)
"""
RESET = r"GPU 0\b[^\n]* birch\b[^\n]* reset|birch\b[^\n]*GPU 0\b[^\n]* reset"


class GpuJob:
    """The program and a driver for each host, in ``directory``."""

    def __init__(self, directory):
        self.directory, self.script = directory, directory / "train.py"
        self.script.write_text(PROGRAM)
        self.program = (sys.executable, str(self.script))
        self.drivers = {host: GpuDriver(directory / host) for host in ("alder", "birch", "spare")}

    def get_environ(self, host):
        return {"PATH": self.drivers[host].path, "TEST_HOST": host, "XDG_STATE_HOME": str(self.directory / "state")}

    def proceed(self, outcome):
        """Let the ranks ``fail`` or ``succeed``."""
        part = self.directory / "go.part"
        part.write_text(outcome)
        part.replace(self.directory / "go")


class GpuFaultTestCase(AgentTestCase):
    def setUp(self):
        self.job = GpuJob(self.create_temp_dir())

    def assert_no_internal_error(self, command):
        """Allow the ranks' tracebacks."""
        for marker in ("Unhandled", "internal error"):
            self.assertNotIn(marker, command.err)

    def invoke(self, host, *argv):
        return self.command(*argv, environ=self.job.get_environ(host) | {"LOGLEVEL": ""})

    def start_node(self, host, options):
        return self.invoke(host, "launch", f"--host={host}", *options.split(), str(self.job.script))

    def break_gpu(self, fields, *commands, outcome="fail"):
        """Change birch's GPU once the commands' ranks are running."""
        for command in commands:
            command.wait_for_output(b"round 0")
        self.job.drivers["birch"].wait_until_idle()
        self.job.drivers["birch"].update(fields)
        if outcome:
            self.job.proceed(outcome)
