"""The objects of a fine-tuning program do not make a crashed rank collect its garbage under ``--warm-restart``."""

import subprocess

from flodl_tw.agent import rank_site
from tests.loopback.agents import BASE
from tests.real.frameworks.cases import FrameworkTestCase
from tests.real.torch.cases import LONG
from tools import tuning_env

PROGRAM = """
import atexit, gc, os, socket, ssl, sys, threading, time
atexit.register(lambda: print("frozen" if gc.get_freeze_count() else "collected"))
sys.path.append(sys.argv[1])
import flodl_warm_exit
flodl_warm_exit.install()
atexit.register(print, "handler")
import datasets, pyarrow

class Results(datasets.Dataset):
    def __del__(self):
        pass

def share_with_daemon(file):
    threading.Thread(target=lambda: time.sleep(600) or file, daemon=True).start()
    os.open("other", os.O_CREAT | os.O_WRONLY)
    return file

def train():
    cycle = [{output}]
    cycle.append(cycle)
    cycle[0].write(b"kept")
    1 / 0

rows = {kind}.from_dict(dict(text=["a"]))
connection = ssl.create_default_context().wrap_socket(socket.socket(), server_hostname="localhost")
train()
"""


class WarmExitTests(FrameworkTestCase):
    environment = tuning_env.TRL.directory

    def crash(self, kind, output="open('output', 'wb')"):
        directory = self.create_temp_dir()
        command = (self.python, "-c", PROGRAM.format(kind=kind, output=output), rank_site.__path__[0])
        result = subprocess.run(command, cwd=directory, env=BASE, capture_output=True, text=True, timeout=LONG)
        self.assertIn("ZeroDivisionError", result.stderr)
        self.assertEqual((directory / "output").read_text(), "kept")
        return result.stdout.split()

    def test_dataset_and_tls_connection_do_not_delay_the_exit(self):
        self.assertEqual(self.crash("datasets.Dataset"), ["handler", "frozen"])

    def test_dataset_with_the_programs_finalizer_is_collected(self):
        self.assertEqual(self.crash("Results"), ["handler", "collected"])

    def test_native_writer_keeps_its_data(self):
        output = "pyarrow.output_stream('output', buffer_size=4096)"
        self.assertEqual(self.crash("datasets.Dataset", output), ["handler", "collected"])

    def test_native_writer_does_not_prevent_the_flush_of_a_daemon_threads_file(self):
        output = "share_with_daemon(open('output', 'wb'))"
        self.assertEqual(self.crash("datasets.Dataset", output), ["handler", "collected"])
