"""What ``make environments`` checks in each installation: every HTTP route, TLS, and training through failures."""

import hashlib
import json
import sys
import unittest
from contextlib import closing
from http.client import HTTPConnection

from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from flodl_tw.web.resource import StatusResource
from tests.loopback.agents import COMMAND_TIMEOUT, AgentTestCase
from tests.loopback.forking import ALWAYS_FRESH
from tests.loopback.process import LOOPBACK, until
from tests.real.torch import cases
from tests.support.certificates import self_signed, write_pair
from tests.support.ports import free_port
from tests.support.repository import EXAMPLE
from tools.torch_env import LEGACY, VERSIONS

needs_fresh_processes = unittest.skipUnless(ALWAYS_FRESH, "run `make environments` or `make torch`")


@needs_fresh_processes
class ControllerTests(AgentTestCase):
    def test_every_route_responds(self):
        controller = self.start("--min-rank-start=1", "--start=manual", "--max-restarts=1", port=free_port())
        unvisited = {rule.rule for rule in StatusResource.app.url_map.iter_rules()}

        def request(route, body=None, path=None):
            unvisited.discard(route)
            with closing(HTTPConnection(LOOPBACK, controller.port, timeout=COMMAND_TIMEOUT)) as connection:
                method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
                connection.request(method, path or route, data)
                with connection.getresponse() as response:
                    content = response.readline() if route == "/events" else response.read()
            self.assertEqual(response.status, 200, (route, content))
            return content

        check = self.join(controller.port, "a", "--check")
        self.assertEqual(check.wait(), 0, check.err)
        unvisited.remove("/check")
        script = "import os, time; print('round', os.environ['TORCHELASTIC_RESTART_COUNT']); time.sleep(600)"
        agent = self.join(controller.port, "a", program=(sys.executable, "-c", script))
        controller.wait_for_state(COMMAND_TIMEOUT, phase="staging")
        request("/start", {})
        agent.wait_for_output(b"round 0")
        for route in ("/", "/state.json", "/events", "/healthz", "/readyz", "/metrics", "/store.json", "/runs"):
            request(route)
        request("/static/<name>", path="/static/hosts.js")
        self.assertEqual([host["host"] for host in json.loads(request("/gpus.json"))["hosts"]], ["a"])
        run_id = json.loads(request("/run.json"))["run_id"]
        until(lambda: run_id.encode() in request("/runs"), "the run's history")
        request("/runs/<run_id>", path=f"/runs/{run_id}")
        self.assertIn(b"<module>", request("/stacks", {}))
        self.assertIn(b"round 0", request("/logs", {"rank": 0}))
        request("/exclude", {"host": "b"})
        request("/include", {"host": "b"})
        request("/restart", {"reason": "test"})
        agent.wait_for_output(b"round 1")
        request("/abort", {"reason": "test"})
        self.assertEqual(agent.wait(), 1, agent.err)
        self.assertEqual(unvisited, set())


@needs_fresh_processes
class TrainingTests(cases.Newest):
    def test_two_hosts_train_over_tls_through_a_crash_and_a_hang(self):
        directory, pair = self.create_temp_dir(), self_signed()
        certificate, key = write_pair(directory, "controller", pair)
        pin = hashlib.sha256(pair[0].public_key().public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo))
        controller = self.start(
            *("--min-rank-start=2", "--target-ranks=2", "--max-restarts=2", "--hang-timeout=10"),
            *("--tls-cert", certificate, "--tls-key", key),
        )
        options = ("--warm-restart", "--tls-pin", f"sha256:{pin.hexdigest()}")
        program = self.program("crash_and_hang.py", str(directory / "crash"))
        hosts = [self.host(controller.port, name, 1, *options, program=program) for name in "ab"]
        can_fork = sys.version_info >= (3, 11)
        for host in hosts:
            host.wait_for_log("the fork server is ready" if can_fork else "needs CPython 3.11")
            host.wait_for_output(b"training")
        stacks = self.command("stacks", f"{LOOPBACK}:{controller.port}")
        self.assertEqual(stacks.wait(), 0, stacks.err)
        self.assertIn(b"crash_and_hang.py", stacks.out)
        (directory / "crash").touch()
        results = [(each["round"], each["is_warm"], round(each["weight"], 3)) for each in self.wait_for_reports(*hosts)]
        self.assertEqual(results, [(2, can_fork, 0.5)] * 2, hosts[0].err)
        self.assertIn("ValueError: corrupt batch", controller.log)
        self.assertRegex(controller.log, r"hang: .* rank 1 .* at crash_and_hang.py:\d+ in load_batch")


@unittest.skipUnless(LEGACY in VERSIONS, "torch 2.1 is tested on Python 3.10")
class LegacyTorchTests(cases.TorchTestCase):
    version = LEGACY

    def test_training_resumes_after_a_crash(self):
        program = self.program(EXAMPLE, "--die-at=30", f"--checkpoint={self.create_temp_dir()}", fresh=True)
        run = self.run_world("-n", "2", "--hosts", "2", "--max-restarts=1", program=program)
        self.assertEqual(run.wait(cases.LONG), 0, run.err)
        self.assertRegex(run.out, rb"(?s)resuming at step 20.*epoch 4: loss 0\.0")
