"""``python -m flodl_tw controller``, and the controller's environment variables."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from flodl_tw.config.token_file import create_token_file, read_token_file
from flodl_tw.core.wire.messages import WorldFormed
from tests.loopback.process import WAIT, Client, ProcessTestCase, environment, until


class ControllerCommandTests(ProcessTestCase):
    def test_serves_a_run_configured_by_variables(self) -> None:
        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        create_token_file(token := str(directory / "token"))
        variables = {"TOKEN_FILE": token, "TARGET_RANKS": "1", "LOOPBACK_NEEDS_TOKEN": "yes", "CONTROLLER_PORT": "0"}
        variables |= {"TLS_CERT": "agent.pem", "TLS_KEY": "agent.key", "PORT": "invalid"}
        options = ("--interface=127.0.0.1", "--port_file=the_port", "--backend", "Gloo")
        process = subprocess.Popen(
            [sys.executable, "-m", "flodl_tw", "controller", *options],
            cwd=directory,
            env=environment({f"FLODL_TW_{name}": value for name, value in variables.items()}),
            stdout=subprocess.PIPE,
        )
        self.enterContext(process)
        self.addCleanup(process.kill)
        port_file = directory / "the_port"
        until(lambda: port_file.exists() or process.poll() is not None, "the port file")
        with closing(Client(int(port_file.read_text()), token=read_token_file(token))) as client:
            client.join("a")
            self.assertIsInstance(client.next(), WorldFormed)
            client.exit_all(3)
        self.assertIn(b"add --store-admission agent", process.communicate(timeout=WAIT)[0])
        self.assertEqual(process.returncode, 1)

    def test_check_works_under_any_name_of_the_controller(self) -> None:
        # The resolver accepts 127.1 on every machine, and the controller treats it as an unknown name.
        address = f"127.1:{self.start().port}"
        command = [sys.executable, "-m", "flodl_tw", "join", address, "--check", "--nproc=1", "--stop_grace=1m"]
        self.assertIn(b"would admit", subprocess.check_output(command, env=environment({}), timeout=WAIT))
