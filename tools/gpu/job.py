"""Runs one job on two hosts of this machine, under flodl-tw or torchrun, and keeps its output."""

from __future__ import annotations

import itertools
import json
import os
import re
import secrets
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TextIO

from tools.gpu.machine import HOSTS, PROGRAMS, ROOT, Machine

FLODL_TW = (sys.executable, "-m", "flodl_tw")
MAX_JOB_SECS = 240
STOP_SECS = 3
FOREIGN_VARIABLES = re.compile(r"SLURM_|FLODL_|PET_|TORCHELASTIC_|MASTER_|(LOCAL_)?(RANK|WORLD_SIZE)$")
"""The variables of a surrounding job, which would make the launchers a part of it."""
PORTS = range(12000, 29000)
"""By default, Linux does not assign these, so another case's listener cannot take one while the launchers start."""
_port_numbers = itertools.count(secrets.randbelow(len(PORTS)))
interrupted = threading.Event()
"""Set to end every job that is running."""


class WrongResultError(Exception):
    """A job did not do what is right."""


def require(condition: object, problem: str) -> None:
    if not condition:
        raise WrongResultError(problem)


def choose_port() -> int:
    """Return an unused port. The tests' ``free_port`` would need Hypothesis, which a GPU machine may lack."""
    for number in itertools.islice(_port_numbers, len(PORTS)):
        port = PORTS[number % len(PORTS)]
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port
    raise OSError(f"cannot listen on any port from {PORTS[0]} to {PORTS[-1]}")


@dataclass(eq=False)
class Workspace:
    """The directory and the log that the jobs of one case share."""

    machine: Machine
    directory: Path
    log: TextIO
    token: str = field(default_factory=lambda: secrets.token_hex(16))

    def build_environ(self, host: int, *, has_own_gpu: bool = True) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not FOREIGN_VARIABLES.match(name)}
        environ = inherited | self.machine.get_variables(host, has_own_gpu=has_own_gpu)
        paths = filter(None, (str(ROOT), environ.get("PYTHONPATH")))
        # A host reuses the kernels that it has tuned for an earlier job, because others could round differently.
        cache = self.directory / f"cache-{host}"
        return environ | {
            "PYTHONPATH": os.pathsep.join(paths),
            "PYTHON_EXEC": self.machine.python,
            "PYTHONUNBUFFERED": "1",
            "FLODL_JOIN_TOKEN": self.token,
            "XDG_STATE_HOME": str(self.directory),
            "XDG_CACHE_HOME": str(cache),
            "TORCHINDUCTOR_CACHE_DIR": str(cache / "inductor"),
            "TRITON_CACHE_DIR": str(cache / "triton"),
            "TORCHINDUCTOR_COMPILE_THREADS": "1",
            "OMP_NUM_THREADS": "1",
            "NCCL_SOCKET_IFNAME": "lo",
            "NCCL_IB_DISABLE": "1",
            "GLOO_SOCKET_IFNAME": "lo",
            "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
            "HF_HUB_OFFLINE": "1",
        }

    @contextmanager
    def start(
        self,
        program: Sequence[str],
        options: str = "",
        *,
        uses_torchrun: bool = False,
        has_own_gpu: bool = True,
        variables: Mapping[str, str] = {},
    ) -> Iterator[Job]:
        """Start a job, and stop what is left of it on exit. A relative script is one of ``programs``."""
        port = choose_port()
        script, *arguments = program

        job = Job(self)
        try:
            for host in range(HOSTS):
                launcher = self._build_launcher(host, port, uses_torchrun=uses_torchrun)
                command = [*launcher, *options.split(), str(PROGRAMS / script), *arguments]
                job.add_host(command, self.build_environ(host, has_own_gpu=has_own_gpu) | dict(variables))
            yield job
        finally:
            job.close()

    def run(self, program: Sequence[str], options: str = "", **settings: Any) -> Job:
        with self.start(program, options, **settings) as job:
            job.wait()
        return job

    def _build_launcher(self, host: int, port: int, *, uses_torchrun: bool) -> list[str]:
        world = [f"--nnodes={HOSTS}", f"--node-rank={host}", "--master-addr=127.0.0.1", f"--master-port={port}"]
        if uses_torchrun:
            return [self.machine.python, "-m", "torch.distributed.run", *world]
        return [*FLODL_TW, "launch", *world, f"--host=node-{host}"]


class Job:
    def __init__(self, workspace: Workspace) -> None:
        self._workspace = workspace
        self._started_at = time.monotonic()
        self._launchers: list[subprocess.Popen[str]] = []
        self._readers: list[threading.Thread] = []
        self._lines: list[str] = []
        self._log_lock = threading.Lock()

    @property
    def statuses(self) -> list[int | None]:
        return [launcher.poll() for launcher in self._launchers]

    def add_host(self, command: Sequence[str], environ: Mapping[str, str]) -> None:
        host = f"node-{len(self._launchers)}"
        self._write(host, f"$ {' '.join(command)}\n")
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        launcher = subprocess.Popen(command, cwd=self._workspace.directory, env=environ, errors="replace", **streams)
        self._launchers.append(launcher)

        reader = threading.Thread(target=self._read, args=(host, launcher), daemon=True)
        reader.start()
        self._readers.append(reader)

    def find_all(self, pattern: str) -> list[Any]:
        """Return the matches in the output so far, sorted, because the hosts write in any order."""
        return sorted(re.findall(pattern, "".join(self._lines)))

    def wait_for(self, pattern: str, count: int = 1) -> None:
        while len(self.find_all(pattern)) < count:
            require(None in self.statuses, f"the job ended before it printed {pattern!r}")
            self._sleep()

    def wait(self) -> None:
        while None in self.statuses:
            self._sleep()
        for reader in self._readers:
            reader.join(STOP_SECS)

    def terminate(self) -> None:
        for launcher in self._launchers:
            launcher.terminate()

    def run_command(self, *words: str) -> str:
        """Run a command of flodl-tw for this job, and return its output."""
        workspace = self._workspace
        settings = {"cwd": workspace.directory, "env": workspace.build_environ(0), "timeout": MAX_JOB_SECS}
        result = subprocess.run([*FLODL_TW, *words], capture_output=True, errors="replace", **settings)
        self._write("-", f"$ flodl-tw {' '.join(words)}\n{result.stdout}{result.stderr}")
        require(result.returncode == 0, f"flodl-tw {words[0]} exited with {result.returncode}")
        return result.stdout

    def read_report(self) -> dict[str, Any]:
        return json.loads(self.run_command("report", "--json"))

    def close(self) -> None:
        # Repeating Ctrl-C makes a launcher kill its ranks. Its guardian does so if the launcher is killed.
        for number in (signal.SIGINT, signal.SIGINT, signal.SIGINT, signal.SIGKILL):
            for launcher in self._launchers:
                launcher.send_signal(number)
            for launcher in self._launchers:
                with suppress(subprocess.TimeoutExpired):
                    launcher.wait(STOP_SECS)
        for reader in self._readers:
            reader.join(STOP_SECS)
        self._write("-", f"exit statuses: {self.statuses}\n")

    def _sleep(self) -> None:
        require(time.monotonic() < self._started_at + MAX_JOB_SECS, f"the job did not end within {MAX_JOB_SECS} s")
        require(not interrupted.wait(0.1), "the check was interrupted")

    def _read(self, host: str, launcher: subprocess.Popen[str]) -> None:
        with launcher.stdout as output:
            for line in output:
                self._lines.append(line)
                self._write(host, line)

    def _write(self, source: str, text: str) -> None:
        prefix = f"{time.monotonic() - self._started_at:6.2f} {source:6}"
        with self._log_lock:
            self._workspace.log.writelines(f"{prefix} {line}\n" for line in text.splitlines())
            self._workspace.log.flush()
