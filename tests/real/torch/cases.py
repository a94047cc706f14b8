"""Base classes for tests with real torch, which are skipped until ``make torch-env`` has run."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any

from tests.loopback.agents import AgentTestCase, Command
from tests.loopback.forking import ALWAYS_FRESH, start_server
from tests.support import fork_server
from tools.torch_env import NEWEST, OLDEST, python_with

VERSION_VARIABLE = "TORCH_UNDER_TEST"
"""``make torch-versions`` sets this to run tests with another release in place of the newest."""
DEFAULT_VERSION = os.environ.get(VERSION_VARIABLE, NEWEST)
PROGRAMS = Path(__file__).parent / "programs"
LONG = 600.0
"""Timeout in seconds, long enough for several imports of torch on a slow machine."""
ENVIRON = {
    "GLOO_SOCKET_IFNAME": "lo",
    # The agent sets this only on hosts with several ranks.
    "OMP_NUM_THREADS": "1",
    "PYTHONPATH": str(Path(__file__).parent / "site"),
    "PYTHONWARNINGS": "ignore",
    "TORCH_CPP_LOG_LEVEL": "ERROR",
    "FLODL_HOST_NAME": "box",
}


class TorchTestCase(AgentTestCase):
    version = ""

    def setUp(self) -> None:
        python = python_with(self.version)
        if python is None:
            self.skipTest(f"torch {self.version} is not installed; run `make torch-env`")
        self.python = str(python)

    @property
    def server(self) -> str:
        """A fork server that has imported this torch version."""
        environ = {name: value for name, value in ENVIRON.items() if name != "PYTHONPATH"}
        return start_server("torch._dynamo", python=self.python, **environ)

    def program(self, name: str | Path, *arguments: str, fresh: bool = False) -> tuple[str, ...]:
        """Return the argv that runs a program with this torch version.

        Unless ``fresh``, it starts a stand-in for a forked process. Tests of how ranks start or stop need ``fresh``.
        """
        stand_in = () if fresh or ALWAYS_FRESH else ("-IS", fork_server.__file__, "run", self.server)
        return (self.python, *stand_in, str(PROGRAMS / name), *arguments)

    def run_world(self, *args: str, program: tuple[str, ...]) -> Command:
        """Start ``flodl-tw run``."""
        return self.command("run", *args, "--", *program, environ=ENVIRON)

    def host(self, port: int, name: str, ranks: int, *args: str, program: tuple[str, ...]) -> Command:
        """Start an agent."""
        return self.join(port, name, "--nproc", str(ranks), *args, program=program, environ=ENVIRON)

    def assert_no_internal_error(self, command: Command) -> None:
        # A rank may show a traceback of its own; the agent may not.
        for line in command.lines("flodl-tw: "):
            for marker in ("Traceback", "Unhandled", "internal error"):
                self.assertNotIn(marker, line)

    def read_reports(self, *commands: Command) -> list[Any]:
        """Return the JSON objects that the ranks have printed."""
        lines = [line for command in commands for line in command.out.decode().splitlines()]
        return [json.loads(line[line.index("{") :]) for line in lines if line.endswith("}")]

    def wait_for_reports(self, *commands: Command) -> list[Any]:
        """Wait for the commands to succeed, and return their reports in rank order."""
        for command in commands:
            self.assertEqual(command.wait(LONG), 0, command.err)
        return sorted(self.read_reports(*commands), key=lambda report: report["rank"])


class Newest(TorchTestCase):
    version = DEFAULT_VERSION


class Oldest(TorchTestCase):
    version = OLDEST
