"""Runs the commands of the README's first screen, and compares their output with what it shows."""

from __future__ import annotations

import re
import shlex
import shutil
import subprocess
import sysconfig
import unittest
from pathlib import Path

from tests.loopback.agents import BASE, COMMAND_TIMEOUT, AgentTestCase, script
from tests.support.leftovers import kill_processes_in, list_processes_in
from tests.support.ports import free_port
from tests.support.repository import ROOT

FIRST_SCREEN = "".join((ROOT / "README.md").read_text().splitlines(keepends=True)[:50])
# The hosts run in the background, so their output could otherwise split a line of curl's.
SEPARATE_HOSTS_OUTPUT = 'flodl-tw() { command flodl-tw "$@" >hosts.out 2>&1; }'


def read_block(language: str, port: int) -> str:
    (block,) = re.findall(rf"```{language}\n(.*?)```", FIRST_SCREEN, re.DOTALL)
    return block.replace("29500", str(port))


def is_shown_as(line: str, shown: str) -> bool:
    return re.fullmatch(".+".join(map(re.escape, shown.split("..."))), line) is not None


class ReadmeTests(AgentTestCase):
    @unittest.skipUnless(shutil.which("curl") and shutil.which("bash"), "needs curl and bash")
    def test_controller_example_prints_the_output_shown(self) -> None:
        directory, port = self.create_temp_dir(), free_port()
        self.addCleanup(kill_processes_in, directory)
        activate = directory / ".venv/bin/activate"
        activate.parent.mkdir(parents=True)
        activate.write_text(f"PATH={shlex.quote(sysconfig.get_path('scripts'))}:$PATH")
        # Only the example's own activation provides the project's commands.
        tools = {str(Path(shutil.which(name)).parent) for name in ("bash", "curl", "grep", "sleep", "cat")}
        result = subprocess.run(
            ["bash", "-ec", f"{SEPARATE_HOSTS_OUTPUT}\n{read_block('sh', port)}"],
            cwd=directory,
            env=BASE | {"PATH": ":".join(tools)},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT,
        )
        self.assertEqual(result.returncode, 0, result.stdout)
        outputs = [text.splitlines() for text in (result.stdout, (directory / "hosts.out").read_text())]
        for shown in read_block("text", port).splitlines():
            lines = next((lines for lines in outputs if lines and is_shown_as(lines[0], shown)), None)
            self.assertIsNotNone(lines, f"the README shows {shown!r}, but the remaining output is {outputs}")
            del lines[0]
        self.assertEqual(outputs, [[], []])
        self.wait_for_exits(list_processes_in(directory))

    def test_trial_command_runs_tests(self) -> None:
        (path,) = re.findall(r"`\.venv/bin/trial (\S+)`", FIRST_SCREEN)
        argv = [script("trial"), f"--temp-directory={self.create_temp_dir()}/trial", f"{path}/net/test_sockets.py"]
        result = subprocess.run(argv, cwd=ROOT, env=BASE, capture_output=True, text=True, timeout=COMMAND_TIMEOUT)
        self.assertRegex(result.stdout, r"PASSED \(successes=\d+\)", result.stderr)
        self.assertEqual(result.returncode, 0)

    def test_make_targets_exist(self) -> None:
        targets = re.findall(r"^    make (\S+)", FIRST_SCREEN, re.MULTILINE)
        self.assertEqual(targets, ["demo", "test"])
        for target in targets:
            self.assertRegex((ROOT / "Makefile").read_text(), f"(?m)^{target}:")
