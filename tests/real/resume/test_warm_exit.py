"""The objects of a fine-tuning program do not make a crashed rank collect its garbage under ``--warm-restart``."""

import subprocess

from flodl_tw.agent import rank_site
from tests.loopback.agents import BASE
from tests.real.frameworks.cases import FrameworkTestCase
from tests.real.torch.cases import LONG
from tools import tuning_env

PROGRAM = """
import atexit, gc, socket, ssl, sys
atexit.register(lambda: print("frozen" if gc.get_freeze_count() else "collected"))
sys.path.append(sys.argv[1])
import flodl_warm_exit
flodl_warm_exit.install()
atexit.register(print, "handler")
import datasets

class Results(datasets.Dataset):
    def __del__(self):
        pass

rows = {kind}.from_dict(dict(text=["a"]))
connection = ssl.create_default_context().wrap_socket(socket.socket(), server_hostname="localhost")
1 / 0
"""


class WarmExitTests(FrameworkTestCase):
    environment = tuning_env.TRL.directory

    def crash(self, kind):
        command = (self.python, "-c", PROGRAM.format(kind=kind), rank_site.__path__[0])
        result = subprocess.run(command, env=BASE, capture_output=True, text=True, timeout=LONG)
        self.assertIn("ZeroDivisionError", result.stderr)
        return result.stdout.split()

    def test_dataset_and_tls_connection_do_not_delay_the_exit(self):
        self.assertEqual(self.crash("datasets.Dataset"), ["handler", "frozen"])

    def test_dataset_with_the_programs_finalizer_is_collected(self):
        self.assertEqual(self.crash("Results"), ["handler", "collected"])
