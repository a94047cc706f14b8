"""Set up the machine that reads a release's stored data, so that no result depends on the real one."""

from __future__ import annotations

import json
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

from tests.compat.api import load, run_cli


@dataclass(frozen=True)
class Machine:
    """The properties of a machine that a reader compares with stored data."""

    hostname: str
    identity: str
    """The boot ID and the PID namespace."""
    now: float
    start_ticks: Mapping[int, int] = field(default_factory=dict)
    """The start time of each live process, by PID."""
    uptime: float = 86400

    @classmethod
    def from_writer(cls, writer: Mapping[str, Any]) -> Machine:
        """Return a writer's machine at the time of the write, without live processes."""
        return cls(writer["hostname"], writer["machine"], writer["time"])


OTHER_MACHINE = Machine("new-host", "22222222-2222-4222-8222-222222222222 pid:[2]", now=4e9)
"""A machine that wrote no fixture, long after the last one was recorded."""


@contextmanager
def imitate(machine: Machine) -> Iterator[None]:
    """Make this process read stored data as if it ran on ``machine``."""
    with (
        mock.patch("socket.gethostname", return_value=machine.hostname),
        mock.patch.multiple(
            load("storage.liveness:"),
            identify_machine=lambda: machine.identity,
            read_start_ticks=machine.start_ticks.get,
            # If time.time itself were patched, a module imported meanwhile could keep it as a default argument.
            time=SimpleNamespace(time=lambda: machine.now, clock_gettime=lambda clock: machine.uptime),
        ),
    ):
        yield


def read_last_writer(jobs: Path) -> dict[str, Any]:
    """Return the most recent ``writer`` object in a job directory."""
    reports = [json.loads(path.read_text()) for path in (*jobs.glob("latest.json"), *jobs.rglob("*.report"))]
    updates = [json.loads(path.read_text())["changed"] for path in jobs.rglob("*.update")]
    writers = [stored["writer"] for stored in reports + updates]
    return max(writers, key=lambda writer: writer["time"])


def copy_fixture(source: Path, target: Path) -> Path:
    """Copy a directory into ``target`` and make it private, because a checkout's modes depend on the umask."""
    shutil.copytree(source, target, dirs_exist_ok=True)
    for path in (target, *target.rglob("*")):
        path.chmod(0o700 if path.is_dir() else 0o600)
    return target


def run_with_jobs(jobs: Path, machine: Machine, *argv: str) -> tuple[int, str]:
    """Run ``flodl-tw`` on ``machine``, with a copy of ``jobs`` as the user's job directory."""
    with tempfile.TemporaryDirectory() as state, mock.patch.dict(os.environ, XDG_STATE_HOME=state), imitate(machine):
        copy_fixture(jobs, Path(state, "flodl-tw", "jobs"))
        return run_cli(*argv)
