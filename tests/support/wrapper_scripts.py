"""A trainer that saves when it is asked to stop, and a test case that runs it behind wrapper scripts."""

from __future__ import annotations

import os
import shutil
import signal
import sys
import unittest
from collections.abc import Mapping

from tests.loopback.agents import COMMAND_TIMEOUT, AgentTestCase
from tests.loopback.process import until

TRAINER = """
import os, signal, sys, time

def note(word):
    with open("log", "a") as file:
        file.write(word + " ")

def on_signal(number, frame):
    name = signal.Signals(number).name
    note(name)
    if name == "SIGTERM" and (name in received or "--usr1" in sys.argv):
        os._exit(143)
    received.append(name)

received = []
reader, writer = os.pipe()
worker = os.fork()
if not worker:
    os.close(writer)
    try:
        os.read(reader, 1)
    finally:
        os._exit(0)
handled = {"--usr1": "SIGUSR1 SIGTERM", "--file": "", "--quit": "SIGTERM SIGINT SIGQUIT"}
for name in handled.get(sys.argv[-1], "SIGTERM SIGINT").split():
    signal.signal(getattr(signal, name), on_signal)
with open("pid", "w") as file:
    file.write(str(os.getpid()))
open("ready", "w").close()
while not received and not os.path.exists("stop"):
    time.sleep(0.05)
for part in range(10):
    print("writing part", part, flush=True)
    time.sleep(float(os.environ["SAVE_SECS"]) / 10)
note("saved" if os.waitpid(worker, os.WNOHANG) == (0, 0) else "worker-died")
"""
"""It prints while it saves, needs its forked worker until then, and dies of a second SIGTERM."""
TRAIN = '"$PY" -S train.py'
THEN = "\necho finished"
"""A last command, without which a shell may replace itself with the program."""
TEE = "exec > >(tee job.log) 2>&1\n"
IDLE_TRAP = "trap 'echo stopping' TERM INT\n"
FORWARDING_SHELL = (
    "sh",
    "-c",
    """trap 'sleep 0.3; kill $!; : >forwarded; wait $!' TERM; "$@" & wait $!; exit 143""",
    "sh",
)
"""A wrapper around the launcher that forwards SIGTERM late, and then creates the file ``forwarded``."""


def forward(start: str, action: str = "kill -TERM $pid", wait: str = "wait $pid") -> str:
    """Return a script that starts a command in the background, and runs ``action`` when it receives a stop signal."""
    return f"trap '{action}; wait $pid' TERM INT\n{start} & pid=$!\n{wait}"


def in_subshell(command: str) -> str:
    return f"(cd . && exec {command})"


FILES = {
    "train.py": TRAINER,
    "plain.sh": TRAIN + THEN,
    "forward.sh": forward(TRAIN),
    "like_uv.py": """
import signal, subprocess, sys
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda number, frame: child.send_signal(number))
child = subprocess.Popen(sys.argv[1:])
sys.exit(child.wait())
""",
}


@unittest.skipUnless(shutil.which("bash"), "bash is not installed")
class WrapperTestCase(AgentTestCase):
    def assert_saved(self, wrappers: Mapping[str, str], number: signal.Signals, save_secs: float) -> None:
        """Run each bash script as one rank of a job, signal the launcher once, and check that every trainer saves."""
        root = self.create_temp_dir()
        directories = {name: root / str(rank) for rank, name in enumerate(wrappers)}
        for name, directory in directories.items():
            directory.mkdir()
            for file, text in {**FILES, "job.sh": wrappers[name]}.items():
                (directory / file).write_text(f"{text}\n")
            (directory / "log").touch()
        options = ("--standalone", "--stop-grace=20", f"--nproc-per-node={len(wrappers)}", "--no-python")
        program = ("bash", "-c", 'cd "$ROOT/$LOCAL_RANK"; exec bash job.sh')
        environ = {"ROOT": str(root), "PY": sys.executable, "SAVE_SECS": str(save_secs)}
        # Read-only, like the /dev/null that shells give to background commands.
        with open(os.devnull, "rb") as stdin:
            node = self.command("launch", *options, *program, environ=environ, stdin=stdin.fileno())
        for name, directory in directories.items():
            until((directory / "ready").exists, f"the trainer behind {name!r}", COMMAND_TIMEOUT)
            self.kill_on_cleanup(int((directory / "pid").read_text()))
        node.send_signal(number)
        self.assertEqual(node.wait(), 128 + number, node.err)
        logs = {name: (directory / "log").read_text() for name, directory in directories.items()}
        self.assertEqual({name: log for name, log in logs.items() if "saved" not in log}, {})
