"""A private network of hosts on one machine, built from Linux namespaces.

Everything runs in anonymous network, mount and PID namespaces, so parallel
tests cannot collide. PID 1 exits when its standard input closes, and the kernel
then kills every other process. Nothing is left behind, even if the test process
is killed.

This network drops no packets. Extend one of the three labs that do, instead of adding a fourth:

    tests/real/outages/lab.py           Builds on this module, for real ranks with a control and a training network.
    tests/real/chaos/network.py         Gives each machine of a chaos job a namespace, without root.
    tests/support/large_job/network.py  Cuts off some of thousands of simulated hosts, which share one namespace.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")
SUBNET = "10.9.0"
BRIDGE_ADDRESS = f"{SUBNET}.1"
TIMEOUT_SECS = 90.0
PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath), "/usr/sbin", "/sbin"])
INIT = f"""
mount -t tmpfs none /run
ip link set lo up
ip link add name br0 address 02:00:00:00:00:01 up type bridge
ip address add {BRIDGE_ADDRESS}/24 dev br0
echo ready
cat
exit  # Keeps the shell as PID 1, where it reaps orphans.
"""
ADD_HOST = """
ip netns add $1
ip link add name to-$1 master br0 up type veth peer name eth0 netns $1
ip -n $1 address add $2/24 dev eth0
ip -n $1 link set eth0 up
ip -n $1 link set lo up
"""


def wait_until(check: Callable[[], T | None], description: str, timeout: float = TIMEOUT_SECS) -> T:
    """Poll ``check`` and return its first true result. Raise TimeoutError if there is none."""
    deadline = time.monotonic() + timeout
    while not (result := check()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {timeout:g} s for {description}")
        time.sleep(0.1)
    return result


@dataclass
class Process:
    """A process in a ``Network``, with its standard output and error in one file."""

    popen: subprocess.Popen[bytes]
    log: Path
    pid: int
    """The PID inside the namespace, as ``Network.kill`` expects it."""

    @property
    def output(self) -> str:
        return self.log.read_text("utf-8", errors="replace")

    def wait(self, timeout: float = TIMEOUT_SECS) -> int:
        """Return the exit status, or -N for signal N."""
        return self.popen.wait(timeout)

    def wait_for(self, pattern: str, timeout: float = TIMEOUT_SECS) -> re.Match[str]:
        """Wait until the output matches a regular expression, and return the match."""
        wait_until(lambda: self.popen.poll() is not None or re.search(pattern, self.output), repr(pattern), timeout)
        match = re.search(pattern, self.output)
        if match is None:
            raise RuntimeError(f"{self.log.stem} exited with {self.wait()} before printing {pattern!r}")
        return match


class Network:
    """A context manager for a bridge, the hosts connected to it, and their processes."""

    def __enter__(self) -> Network:
        self.processes: list[Process] = []
        self._hosts: set[str] = set()
        with ExitStack() as stack:
            self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="flodl-")))
            self.environ = {"PATH": PATH, "HOME": str(self.directory), "TMPDIR": str(self.directory)}
            stack.callback(self._reap)
            user = ["--map-root-user"] if os.geteuid() else []
            argv = ["unshare", *user, "--net", "--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-ec", INIT]
            init = subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=self.environ)
            stack.enter_context(init)
            if init.stdout.readline() != b"ready\n":
                raise RuntimeError("cannot create namespaces; install iproute2, and use root or enable user namespaces")
            self._nsenter = [
                *("nsenter", f"--target={init.pid}", "--net", "--mount", f"--pid=/proc/{init.pid}/ns/pid_for_children"),
                *(["--user", "--preserve-credentials"] if user else []),
                *("env", f"--chdir={self.directory}"),
            ]
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._cleanup.close()

    def _reap(self) -> None:
        for process in self.processes:
            process.wait()

    def run(self, *argv: str, check: bool = True) -> str:
        """Run a command on the bridge's host and return its standard output."""
        command = [*self._nsenter, *argv]
        return subprocess.run(
            command, env=self.environ, stdout=subprocess.PIPE, text=True, check=check, timeout=TIMEOUT_SECS
        ).stdout

    def add_host(self, host: str) -> None:
        """Connect a new host to the bridge, unless it exists."""
        if host not in self._hosts:
            self._hosts.add(host)
            self.run("sh", "-ec", ADD_HOST, "sh", host, f"{SUBNET}.{len(self._hosts) + 1}")

    def spawn(self, *argv: str, host: str | None = None, environ: Mapping[str, str] | None = None) -> Process:
        """Start a process on ``host``, which is created if necessary, or on the bridge's host."""
        log = self.directory / f"{len(self.processes)}-{host or Path(argv[0]).name}.log"
        if host:
            self.add_host(host)
            argv = ("nsenter", f"--net=/run/netns/{host}", *argv)
        command = [*self._nsenter, "sh", "-c", 'echo $$; exec "$@" >&2', "sh", *argv]
        environ = {**self.environ, **(environ or {})}
        with log.open("wb") as file:
            popen = subprocess.Popen(
                command, env=environ, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=file
            )
        with popen.stdout:
            self.processes.append(Process(popen, log, int(popen.stdout.readline())))
        return self.processes[-1]

    def pull_cable(self, host: str) -> None:
        """Drop all of a host's traffic without closing its connections."""
        self.run("ip", "link", "set", f"to-{host}", "down")

    def kill(self, pid: int, signum: int = signal.SIGKILL) -> None:
        """Signal a process by its PID inside the namespace."""
        self.run("sh", "-c", f"kill -{signum:d} {pid:d}")

    def is_running(self, pid: int) -> bool:
        return str(pid) in self.run("ls", "/proc").split()

    def format_logs(self) -> str:
        """Return the exit status and output of every process."""
        return "\n".join(f"--- {each.log.stem}, status {each.popen.poll()}\n{each.output}" for each in self.processes)
