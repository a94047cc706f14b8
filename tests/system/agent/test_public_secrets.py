"""A real job's secrets stay off every route that needs no token."""

import json
from contextlib import closing
from http.client import HTTPConnection

from flodl_tw.web.resource import ENDPOINTS
from tests.loopback.agents import AgentTestCase
from tests.loopback.process import WAIT
from tests.support.ports import free_port

PROGRAM = """
import os, sys, time, types
class Group:
    _device_types = ()
    def _get_sequence_number_for_group(self):
        return 1
def login(user, word):
    time.sleep(600)
login.__code__ = login.__code__.replace(co_filename="/site-packages/client.py")
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    raise PermissionError("rejected " + os.environ["DATASET_TOKEN"] + " " + sys.argv[2])
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "1":
    world = types.SimpleNamespace(pg_names={Group(): "0"}, pg_group_ranks={})
    sys.modules["torch.distributed.distributed_c10d"] = types.SimpleNamespace(_world=world)
    login(None, "swordfish")
print("recovered", flush=True)
time.sleep(600)
"""


def get(port, path):
    with closing(HTTPConnection("127.0.0.1", port, WAIT)) as connection:
        connection.request("GET", path, headers={"Last-Event-ID": "0"})
        text = ""
        for line in connection.getresponse():
            text += line.decode()
            # The event stream stays open, so stop at the last round's world.
            if path == "/events" and text.count('"world-forms"') >= 3:
                break
        return text


class PublicRouteTests(AgentTestCase):
    def assert_no_internal_error(self, command):
        """Allow the ranks' tracebacks."""
        self.assertNotRegex(command.err, "Unhandled|internal error")

    def test_secrets_in_an_exception_and_a_hung_line_are_hidden(self):
        script, port = self.create_temp_dir() / "train.py", free_port()
        script.write_text(PROGRAM)
        options = f"--rdzv-endpoint 127.0.0.1:{port} --nproc-per-node 2 --max-restarts 2 --hang-timeout 2"
        job = self.command(
            "launch", *options.split(), str(script), "--pw", "hunter22", environ={"DATASET_TOKEN": "bluebird42"}
        )
        job.wait_for_output(b"recovered")
        run = get(port, "/run.json")
        self.assertIn("rejected (not shown) (not shown)", run)
        self.assertIn("login(None, …", json.dumps(json.loads(run), ensure_ascii=False))
        paths = [endpoint.removeprefix("GET ") for endpoint in ENDPOINTS if endpoint.startswith("GET ")]
        for path in ("/", *paths):
            text = get(port, path.replace("<run_id>", json.loads(run)["run_id"]))
            self.assertNotRegex(text, "bluebird42|hunter22|swordfish", path)
