"""A training program that fails on request, and the lines that ``launch`` prints for it."""

import re
import shlex

from tests.loopback.agents import AgentTestCase
from tests.support.transcripts import list_own_lines

PROGRAM = """\
import os, sys, time, types
class Group:
    _device_types = ()
    def _get_sequence_number_for_group(self):
        return 1
world = types.SimpleNamespace(pg_names={Group(): "0"}, pg_group_ranks={})
sys.modules["torch.distributed.distributed_c10d"] = types.SimpleNamespace(_world=world)
print("started", flush=True)
while os.path.exists(sys.argv[0] + ".hold"):
    time.sleep(0.01)
fault = sys.argv[1 + int(os.environ["TORCHELASTIC_RESTART_COUNT"])]
if fault == "crash" and os.environ["RANK"] == "1":
    raise RuntimeError("bad batch")
if fault != "none":
    time.sleep(600)
"""
START = ["dashboard: URL", "job ID: ID"]
DETAILS = "Details: flodl-tw report --job ID"
CRASH = [
    "rank 1 on a raised an exception (exit code 1):",
    '  train.py:13 in <module>: raise RuntimeError("bad batch")',
    "  RuntimeError: bad batch",
]
STOPPING = "stopping the job: rank 1 on a raised an exception (exit code 1)"
VARIABLES = {r"http://\S+": "URL", r"\b[0-9a-f]{12}\b": "ID", r"(?<=after )[\d.]+ s|(?<=for )\d+ s": "T", r"/\S+/": ""}


class TranscriptTestCase(AgentTestCase):
    def setUp(self):
        self.home = self.create_temp_dir()
        self.script = self.home / "train.py"
        self.script.write_text(PROGRAM)

    def assert_no_internal_error(self, command):
        """Allow the ranks' tracebacks."""
        self.assertNotIn("internal error", command.err)

    def start_node(self, options, *faults):
        environ = {"LOGLEVEL": "", "HOME": str(self.home)}
        return self.command("launch", *shlex.split(options), str(self.script), *faults, environ=environ)

    def start_recorded_node(self, options, *faults):
        """Hold the ranks until the job ID appears. A thread records the job, so an early fault could come first."""
        hold = self.script.with_suffix(".py.hold")
        hold.touch()
        node = self.start_node(options, *faults)
        node.wait_for_log("job ID")
        hold.unlink()
        return node

    def read(self, node, status):
        self.assertEqual(node.wait(), status, node.err)
        self.assertLess(max(map(len, node.lines("flodl-tw: "))), 120, node.err)
        text = "\n".join(list_own_lines(node.err))
        for pattern, name in VARIABLES.items():
            text = re.sub(pattern, name, text)
        return text.splitlines()
