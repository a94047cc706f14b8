"""Runs TRL's own SFT script on two ranks and a tiny random model, and times its steps from its log lines."""

from __future__ import annotations

import importlib.util
import os
import re
import signal
import site
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from benchmarks.shared import ROOT, build_python_path

RANKS = 2
TIMEOUT_SECS = 400.0
"""Long enough for the ranks, and then the fork server, to import TRL on a busy machine."""
PACKAGES = ("trl", "transformers", "accelerate", "datasets")
PROGRAMS = ROOT / "benchmarks" / "programs"
DEVICE_ARGUMENTS = {"cpu": (), "cuda": ("--use_cpu=false", "--ddp_backend=nccl")}
STEP_LINE = re.compile(r"\{'loss':.*'epoch': ([^,}]+)")


def load_tools() -> ModuleType:
    """Load the tests' commands and inputs for TRL. Importing their package would need Hypothesis."""
    spec = importlib.util.spec_from_file_location("resume_tools", ROOT / "tests/real/resume/tools.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


tools = load_tools()


class Step(NamedTuple):
    logged_at: float
    epoch: str


class Job:
    """A launcher, and what it has printed so far."""

    def __init__(self, process: subprocess.Popen[str], directory: Path) -> None:
        self.process = process
        self.steps: list[Step] = []
        self.other_lines: list[str] = []
        self._directory = directory
        self._pids: list[int] = []
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def wait_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECS
        while not condition():
            if not self._reader.is_alive() or time.monotonic() > deadline:
                raise self.create_error("made no progress")
            time.sleep(0.005)

    def wait_for_exit(self) -> int:
        self._reader.join()
        return self.process.wait()

    def find_ranks(self) -> list[int]:
        """Return the PIDs of the ranks. Call this after a round's first step, and before starting another job."""
        self.wait_until(lambda: self.steps)
        self._pids = [int((self._directory / f"pid-{rank}").read_text()) for rank in range(RANKS)]
        return self._pids

    def signal_all(self, number: int) -> None:
        """Signal the launcher, and the ranks that ``find_ranks`` last returned."""
        self.process.send_signal(number)
        for pid in self._pids:
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def create_error(self, problem: str) -> SystemExit:
        return SystemExit(f"{self.process.args!r} {problem}:\n{''.join(self.other_lines[-30:])}")

    def _read(self) -> None:
        for line in self.process.stdout:
            if match := STEP_LINE.search(line):
                self.steps.append(Step(time.monotonic(), match[1]))
            else:
                self.other_lines.append(line)


class Workspace:
    """A directory with the model and the dataset."""

    def __init__(self, directory: Path, python: str, device: str) -> None:
        self.directory = directory
        self.python = python
        self._device = device
        self._environ = os.environ | {
            "HOME": str(directory),
            "XDG_STATE_HOME": str(directory),
            "PYTHON_EXEC": python,
            "PYTHONPATH": build_python_path(PROGRAMS / "fault_site", PROGRAMS, ROOT),
            "PYTHONUSERBASE": site.getuserbase(),
            "PYTHONUNBUFFERED": "1",
            "HF_HUB_OFFLINE": "1",
            "GLOO_SOCKET_IFNAME": "lo",
        }
        tools.create_inputs(directory, [python], self._environ)

    @contextmanager
    def run(self, launcher: list[str], output_dir: Path, *arguments: str, **variables: str) -> Iterator[Job]:
        """Start a job, and stop it on exit."""
        command = [*launcher, f"--nproc-per-node={RANKS}", "-m", tools.TRL.module]
        command += [*tools.TRL.list_arguments(str(output_dir)), *DEVICE_ARGUMENTS[self._device], *arguments]
        streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        environ = self._environ | variables
        with subprocess.Popen(command, cwd=self.directory, env=environ, text=True, **streams) as process:
            job = Job(process, self.directory)
            try:
                yield job
            finally:
                job.signal_all(signal.SIGCONT)
                process.terminate()
                job.wait_for_exit()
