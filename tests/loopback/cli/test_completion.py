"""Presses Tab in real shells."""

from __future__ import annotations

import os
import pty
import select
import shlex
import shutil
import subprocess

from tests.loopback.agents import BASE, AgentTestCase, script
from tests.loopback.process import until

CASES = (
    ("lau", "launch"),
    ("cont", "controller"),
    ("--completion z", "zsh"),
    ("launch --nproc-p", "--nproc-per-node"),
    ("launch --rdzv-endpoint a:1 --nnodes=1:2 -m --warm", "--warm-restart"),
    ("launch --log-format j", "json"),
    ("launch --log-format=j", "--log-format=json"),
    ("launch --standalone tra", "train.py"),
    ("launch train.py --warm", "--warm"),
    ("launch --pers", "--pers"),
    ("join node-a --pers", "--persist"),
    ("join node-a --token-file tra", "train.py"),
    ("join node-a -- python --pers", "--pers"),
    ("status --job 01", "0123456789ab"),
    ("report --job=01", "--job=0123456789ab"),
    ("controller --after-run re", "rearm"),
)
"""The arguments before Tab, and the last one after it."""


class CompletionTests(AgentTestCase):
    def check_shell(self, shell: str, option: str, setup: str) -> None:
        if shutil.which(shell) is None:
            self.skipTest(f"{shell} is not installed")
        directory = self.create_temp_dir()
        for name in ("train.py", "lines"):
            (directory / name).touch()
        terminal, child = pty.openpty()
        self.addCleanup(os.close, terminal)
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), child)
        environ = BASE | {"TERM": "xterm", "XDG_STATE_HOME": str(directory / "my state")}
        (directory / "my state/flodl-tw/jobs/0123456789ab").mkdir(parents=True)
        process = subprocess.Popen([shell, option, "-i"], cwd=directory, env=environ, start_new_session=True, **streams)
        self.addCleanup(os.close, child)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)

        def read_lines() -> list[str]:
            while select.select([terminal], [], [], 0)[0]:
                os.read(terminal, 65536)
            return (directory / "lines").read_text().splitlines()

        program = shlex.quote(script("flodl-tw"))
        setup += f'; eval "$({program} --completion {shell})"; flodl-tw() {{ echo "$*" >>lines; }}\n'
        os.write(terminal, (setup + "".join(f"flodl-tw {typed}\t\n" for typed, _ in CASES)).encode())
        until(lambda: len(read_lines()) == len(CASES), "the completed lines")
        self.assertEqual([line.split()[-1].rstrip("=") for line in read_lines()], [last for _, last in CASES])

    def test_bash(self) -> None:
        self.check_shell("bash", "--norc", "set -u")

    def test_zsh(self) -> None:
        self.check_shell("zsh", "-f", "autoload compinit; compinit -u -D")
