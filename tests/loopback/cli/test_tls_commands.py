"""Every command that has TLS options reaches a TLS controller, although it hides pyOpenSSL from Twisted."""

import json
import sys
from urllib.request import ProxyHandler, build_opener

from flodl_tw.config.command_options import COMMANDS
from tests.loopback.agents import COMMAND_TIMEOUT, AgentTestCase
from tests.loopback.process import LOOPBACK, until
from tests.support.certificates import issue_certificate, read_pin, write_pair
from tests.support.ports import free_port

RANK = (sys.executable, "-c", "import time; print('started', flush=True); time.sleep(600)")


def fetch_run(port):
    try:
        with build_opener(ProxyHandler({})).open(f"http://{LOOPBACK}:{port}/run.json") as response:
            return json.load(response)
    except OSError:
        return None


class TlsCommandTests(AgentTestCase):
    def start_command(self, name, *arguments):
        self.started.add(name)
        # The fork server has already imported Twisted, with pyOpenSSL.
        return self.command(name, "--tls-pin", self.pin, *arguments, fresh=True)

    def run_commands(self, *lines):
        for command in [self.start_command(*line) for line in lines]:
            self.assertEqual(command.wait(), 0, command.err)

    def test_commands_reach_a_controller_that_has_tls(self):
        certificate, key = write_pair(self.create_temp_dir(), "controller", issue_certificate(None, "controller"))
        self.pin = read_pin(certificate)
        self.started = set()
        options = ("--tls-cert", certificate, "--tls-key", key, "--start", "manual", "--max-restarts", "1")
        controller = self.start("--interface", LOOPBACK, "--state-dir", "state", *options, port=free_port())
        address = f"{LOOPBACK}:{controller.port}"
        tunnel_port = free_port()
        self.start_command("tunnel", address, "--port", str(tunnel_port))
        hosts = [
            self.start_command("join", address, "--host", "a", "--nproc", "1", "--", *RANK),
            self.start_command("launch", "--rdzv-endpoint", address, "--nnodes", "2", "--no-python", *RANK),
        ]
        controller.wait_for_state(joined_hosts=2)
        run = until(lambda: fetch_run(tunnel_port), "the tunnel", COMMAND_TIMEOUT)
        self.assertEqual([member["tls"] for member in run["members"]], [True, True])
        self.run_commands(("exclude", address, "c"), ("start", address))
        for host in hosts:
            host.wait_for_output(b"started")
        waiting = self.start_command("wait", address)
        readers = ((name, address) for name in ("status", "events", "runs", "stacks"))
        self.run_commands(("include", address, "c"), ("logs", address, "--rank", "0"), *readers)
        self.run_commands(("restart", address))
        self.run_commands(("abort", address, "--reason", "enough"))
        self.assertEqual(waiting.wait(), 1)
        self.assertIn("enough", waiting.out.decode() + waiting.err)
        with_tls = {name for name, each in COMMANDS.items() if "tls-pin" in (option.name for option in each.options)}
        self.assertEqual(self.started, with_tls)
