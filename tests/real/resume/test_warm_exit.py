"""A program that crashes under ``--warm-restart`` keeps the data in PyArrow's buffers.

Only the final garbage collection runs the destructor of a native stream in a cycle.
"""

import subprocess

from flodl_tw.agent import rank_site
from tests.loopback.agents import BASE
from tests.real.frameworks.cases import FrameworkTestCase
from tests.real.torch.cases import LONG
from tools import tuning_env

PROGRAM = """
import atexit, sys
sys.path.append(sys.argv[1])
import flodl_warm_exit
flodl_warm_exit.install()
atexit.register(print, "handler")
import pyarrow

def train():
    cycle = [pyarrow.output_stream({target}, buffer_size=4096)]
    cycle.append(cycle)
    cycle[0].write(b"kept")
    1 / 0

train()
"""


class WarmExitTests(FrameworkTestCase):
    environment = tuning_env.TRL.directory

    def crash(self, target):
        directory = self.create_temp_dir()
        command = (self.python, "-c", PROGRAM.format(target=target), rank_site.__path__[0])
        result = subprocess.run(command, cwd=directory, env=BASE, capture_output=True, text=True, timeout=LONG)
        self.assertIn("ZeroDivisionError", result.stderr)
        self.assertEqual(result.stdout, "handler\n")
        return (directory / "output").read_text()

    def test_native_stream_keeps_its_data(self):
        self.assertEqual(self.crash("'output'"), "kept")

    def test_native_stream_around_a_python_file_keeps_its_data(self):
        self.assertEqual(self.crash("open('output', 'wb')"), "kept")
