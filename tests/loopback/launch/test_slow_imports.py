"""A job whose controller is still importing its web server, as on a slow file server."""

import json
import signal
import socket
import sys

from tests.loopback.agents import COMMAND_TIMEOUT, PYTHON, AgentTestCase
from tests.loopback.process import LOOPBACK, until
from tests.support.ports import free_port

# Runs the script in its arguments. Any import of Klein blocks forever, after it has created the file "importing".
HANGING_IMPORT = """
import runpy, sys, threading

class Finder:
    def find_spec(self, name, path, target):
        if name == "klein":
            # Python holds its global import lock in this method, so block in the module instead.
            import importlib.machinery
            return importlib.machinery.ModuleSpec(name, self)

    def create_module(self, spec):
        return None

    def exec_module(self, module):
        open("importing", "w").close()
        threading.Event().wait()

sys.meta_path.insert(0, Finder())
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""
RANK = (*PYTHON, "import time; print('started', flush=True); time.sleep(600)")


class SlowImportTests(AgentTestCase):
    def test_job_stops_and_saves_its_report_while_a_request_waits(self):
        port = free_port()
        state = ("--state-dir", str(self.create_temp_dir()))
        wrapper = (sys.executable, "-c", HANGING_IMPORT)
        job = self.command("launch", "--master-port", str(port), *state, "--no-python", *RANK, wrapper=wrapper)
        job.wait_for_output(b"started")
        with socket.create_connection((LOOPBACK, port)) as client:
            client.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
            until((job.directory / "importing").exists, "the import", COMMAND_TIMEOUT)
            job.send_signal(signal.SIGTERM)
            self.assertEqual(job.wait(), 143)
        report = self.command("report", "--json", *state)
        self.assertEqual(report.wait(), 0)
        self.assertEqual(json.loads(report.out)["result"], "interrupted")
