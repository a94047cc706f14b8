"""Run ``make demo``: start a controller, join two hosts, and train through a crash and a hang."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
import urllib.request
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from http.client import HTTPException
from pathlib import Path
from typing import IO, Any

from tools import torch_env

ROOT = Path(__file__).resolve().parents[1]
OLDEST = (2, 6)
"""The oldest torch for the job, which may run in another Python than the demo."""
CHECK = f"import sys, torch; sys.exit(torch.__version__ < {OLDEST} or not torch.distributed.is_gloo_available())"
LOOPBACK = "127.0.0.1"
HOSTS = ("node-a", "node-b")
TOKEN = ("--token-file", "run.token")
JOB = '"${JOB[@]}"'
"""Stands for the job's command line in the commands that the demo prints. An array allows spaces in a path."""
MAX_LOG_LINES = 20
POLL_SECS = 0.05
TIMEOUT_SECS = 600
STOP_SECS = 40
"""Longer than the 30 s that an agent gives its ranks to stop."""


class DemoError(Exception):
    """A step of the demo did not have the expected result."""


class Shell:
    """Prints and runs commands in ``directory``. ``close`` stops all of them, including the daemon."""

    def __init__(self, directory: Path, job: Sequence[str]) -> None:
        self._directory = directory
        self._job = job
        self._children: list[subprocess.Popen[bytes]] = []
        self._signal_number: int | None = None
        # The user's settings for other jobs do not apply, and temporary files go to the directory.
        self._environ = {name: value for name, value in os.environ.items() if not name.startswith("FLODL_")} | {
            "PATH": os.pathsep.join((sysconfig.get_path("scripts"), *os.get_exec_path())),
            "GLOO_SOCKET_IFNAME": "lo",
            "PYTHONUNBUFFERED": "1",
            "TMPDIR": str(directory),
            "no_proxy": LOOPBACK,
        }
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, self._record_signal)

    def start(self, *argv: str, log: str) -> subprocess.Popen[bytes]:
        """Run a command in the background, with its stderr in the file ``log``."""
        print(f"$ {format_command(argv)} 2> {log} &", flush=True)
        with (self._directory / log).open("wb") as file:
            return self._spawn(argv, stderr=file)

    def run(self, *argv: str, expected_status: int = 0) -> None:
        """Run a command and wait for it. Raise DemoError if its exit status is not the expected one."""
        print(f"$ {format_command(argv)}", flush=True)
        self._wait(self._spawn(argv), argv, expected_status)

    def run_briefly(self, *argv: str, max_lines: int) -> None:
        """Like ``run``, but show only the first lines of the output."""
        print(f"$ {format_command(argv)} | head -n {max_lines}", flush=True)
        with tempfile.TemporaryFile("w+", dir=self._directory) as file:
            self._wait(self._spawn(argv, stdout=file), argv, 0)
            file.seek(0)
            print("".join(file.readlines()[:max_lines]), end="", flush=True)

    def show_logs(self) -> None:
        """Print the end of each log, which is about to be deleted with the directory."""
        for path in sorted(self._directory.glob("*.log")):
            lines = path.read_text(errors="replace").splitlines()[-MAX_LOG_LINES:]
            print(f"$ tail -n {MAX_LOG_LINES} {path.name}", *lines, sep="\n", flush=True)

    def wait_until(self, condition: Callable[[], bool], description: str) -> None:
        """Poll ``condition``. Raise SystemExit after a signal, or DemoError on a timeout."""
        is_met = poll(lambda: self._signal_number is not None or condition(), TIMEOUT_SECS)
        if self._signal_number is not None:
            sys.exit(128 + self._signal_number)
        if not is_met:
            raise DemoError(f"timed out after {TIMEOUT_SECS} s waiting for {description}")

    def find_daemon(self) -> int | None:
        """Return the controller's PID, or None if it is not running."""
        with suppress(OSError, ValueError):
            pid = int((self._directory / "twistd.pid").read_text())
            # A killed daemon leaves its pidfile behind, and another process may reuse the PID.
            if Path(f"/proc/{pid}/cwd").samefile(self._directory):
                return pid
        return None

    def close(self) -> None:
        for child in self._children:
            # Let twistd finish forking: until then, the daemon has no pidfile.
            if child.args[0] != "twistd":
                child.terminate()
        poll(lambda: all(child.poll() is not None for child in self._children), STOP_SECS)
        for child in self._children:
            child.kill()
            child.wait()
        for number in (signal.SIGTERM, signal.SIGKILL):
            if (pid := self.find_daemon()) is not None:
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
                poll(lambda pid=pid: not Path(f"/proc/{pid}/cwd").exists(), STOP_SECS)

    def _wait(self, child: subprocess.Popen[bytes], argv: Sequence[str], expected_status: int) -> None:
        self.wait_until(lambda: child.poll() is not None, argv[0])
        if child.returncode != expected_status:
            raise DemoError(f"{shlex.join(argv[:2])} exited with status {child.returncode}")

    def _spawn(
        self, argv: Sequence[str], stdout: IO[Any] | None = None, stderr: IO[Any] | None = None
    ) -> subprocess.Popen[bytes]:
        words = [word for argument in argv for word in (self._job if argument == JOB else [argument])]
        # In its own session, the child does not get Ctrl-C, so ``close`` decides the order in which processes stop.
        child = subprocess.Popen(
            words,
            cwd=self._directory,
            env=self._environ,
            stdin=subprocess.DEVNULL,
            stdout=stdout,
            stderr=stderr,
            start_new_session=True,
        )
        self._children.append(child)
        return child

    def _record_signal(self, number: int, frame: object) -> None:
        # An exception here could interrupt ``_spawn`` or ``close`` and leave a process running.
        self._signal_number = number


def format_command(argv: Sequence[str]) -> str:
    return " ".join(JOB if argument == JOB else shlex.quote(argument) for argument in argv)


def poll(condition: Callable[[], bool], secs: float) -> bool:
    """Return whether ``condition`` becomes true within ``secs``."""
    deadline = time.monotonic() + secs
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_SECS)
    return True


def find_torch() -> str:
    """Return a Python that has torch, installing one only if there is none. Raise BuildError or OSError on failure."""
    names = filter(None, (os.environ.get("PYTHON_EXEC"), "python3", sys.executable))
    for python in filter(None, map(shutil.which, names)):
        if subprocess.run([python, "-c", CHECK], capture_output=True, check=False).returncode == 0:
            return os.path.abspath(python)
    version = torch_env.NEWEST if torch_env.HAS_PINS else torch_env.UNPINNED
    if cached := next(filter(None, map(torch_env.python_with, (version, torch_env.OLDEST))), None):
        return str(cached)
    print("No recent torch was found. Installing it without the CUDA packages, which takes a few minutes.", flush=True)
    return str(torch_env.ensure_environment(version))


def choose_job() -> tuple[str, list[str]]:
    """Return a description of the job and its command line."""
    try:
        python = find_torch()
    except (torch_env.BuildError, OSError) as error:
        print(f"Cannot install torch: {error}")
        print("Running a job without torch. For the full demo, set PYTHON_EXEC to a Python that has torch.")
        return "Rank 1 will crash at step 30.", [sys.executable, "examples/count.py", "--crash-at", "30"]
    description = "Rank 1 will crash at step 30, and rank 0 will hang at step 60."
    return description, [python, "examples/train.py", "--crash-at", "30", "--hang-at", "60"]


def find_free_port() -> int:
    with socket.create_server((LOOPBACK, 0)) as listener:
        return listener.getsockname()[1]


def fetch_run(address: str) -> dict[str, Any]:
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{address}/run.json", timeout=STOP_SECS) as response:
        return json.load(response)


def explain(text: str) -> None:
    print(f"\n# {text}", flush=True)


def build_join_command(address: str, host: str, run_id: str) -> list[str]:
    return ["flodl-tw", "join", address, *TOKEN, "--host", host, "--run-id", run_id, "--nproc", "1", "--", JOB]


def start_controller(shell: Shell) -> str:
    """Start the daemon and return its address."""
    port = find_free_port()
    explain("Create a token, and start a controller that waits for the operator.")
    shell.run("flodl-tw", "token", "run.token")
    shell.run(
        *("twistd", "flodl-controller", "--port", str(port), "--interface", LOOPBACK, *TOKEN, "--state-dir", "state"),
        *("--backend", "gloo", "--start", "manual", "--max-restarts", "2", "--hang-timeout", "5"),
    )
    return f"{LOOPBACK}:{port}"


def join_hosts(shell: Shell, address: str, program: list[str]) -> list[subprocess.Popen[bytes]]:
    """Join the hosts one at a time, so that their ranks are always the same. Return their agents."""
    agents = []

    def have_joined() -> bool:
        if any(agent.poll() is not None for agent in agents):
            raise DemoError("a host exited before the start")
        return fetch_run(address)["joined_hosts"] == len(agents)

    explain("Join two hosts with one rank each. Both run on this machine, and their stderr goes to a file.")
    print(f"$ JOB=({shlex.join(program)})", flush=True)
    for host in HOSTS:
        agents.append(shell.start(*build_join_command(address, host, "tuesday"), log=f"{host}.log"))
        shell.wait_until(have_joined, f"{host} to join")
    return agents


def follow_job(shell: Shell, address: str, agents: Sequence[subprocess.Popen[bytes]]) -> None:
    """Wait for the job to end, and show the cause of each restart while the ranks start again."""
    explained: set[int] = set()

    def has_ended() -> bool:
        # The controller exits with its run, possibly during a request.
        with suppress(OSError, HTTPException):
            run = fetch_run(address)
            # Until the next round starts, a late report can still revise the cause.
            for entry in run["rounds"] if run["phase"] == "training" else ():
                if entry["round"] not in explained:
                    explained.add(entry["round"])
                    explain(
                        f"Round {entry['round']} has failed. The controller names the cause, and restarts both ranks."
                    )
                    print("\n  ".join(entry["lines"]), end="\n\n", flush=True)
        # Ask less often than ``poll`` would, to leave the CPU to the ranks.
        time.sleep(4 * POLL_SECS)
        return all(agent.poll() is not None for agent in agents)

    shell.wait_until(has_ended, "the job")


def run_demo(shell: Shell, description: str, program: list[str]) -> None:
    address = start_controller(shell)
    agents = join_hosts(shell, address, program)

    explain("A third host belongs to another run, so the controller refuses it.")
    shell.run(*build_join_command(address, "node-c", "monday"), expected_status=1)

    explain("The run is staging: it has two hosts, and no rank has started.")
    if shutil.which("curl"):
        shell.run("curl", "-sSw", r"\n", f"{address}/state.json")
    else:
        shell.run("flodl-tw", "status", address, "--json")

    explain(f"Start the run, and watch it at http://{address}/ in a browser.\n# {description}")
    shell.run("flodl-tw", "start", address, *TOKEN)
    follow_job(shell, address, agents)
    shell.wait_until(lambda: shell.find_daemon() is None, "the controller to exit")

    explain("The controller exits with its run. Its report has this summary, then the details of each round.")
    has_steps = "examples/train.py" in program
    shell.run_briefly("flodl-tw", "report", "--state-dir", "state", max_lines=7 if has_steps else 5)
    for host, agent in zip(HOSTS, agents, strict=True):
        if agent.returncode:
            raise DemoError(f"the job failed, and {host} exited with status {agent.returncode}")


def main() -> int:
    description, program = choose_job()
    print("The demo runs in a temporary directory. To type its commands yourself, first run: . .venv/bin/activate")
    with tempfile.TemporaryDirectory(prefix="demo-") as name, closing(Shell(Path(name), program)) as shell:
        Path(name, "examples").symlink_to(ROOT / "examples")
        try:
            run_demo(shell, description, program)
        except (DemoError, OSError) as error:
            shell.show_logs()
            print(f"The demo failed: {error}", file=sys.stderr)
            return 1
    return 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
