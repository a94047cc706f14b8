"""One job of the corpus. Its expectations follow from the injected condition, not from any launcher."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.real.diagnosis.cluster import Host

PROGRAMS = Path(__file__).with_name("programs")
FRAMEWORK_PROGRAMS = ("hf_trainer", "lightning_fit", "finetune", "classifier")
HANG_TIMEOUT_SECS = 5
OTHER_PID = os.getpid()
"""The process that nvidia-smi shows on an occupied GPU. It is alive and not part of the job."""
ALL = None
HANG = r"\bh[au]ng\b|no progress|\bstall|timed out|\btimeout\b"


@dataclass(frozen=True, eq=False)
class Machine:
    """The hosts of a case that runs in namespaces, and what happens to them."""

    before: Callable[[list[Host]], None] = lambda hosts: None
    """Changes the hosts before the job starts."""
    fault: Callable[[list[Host]], None] = lambda hosts: None
    """Changes the hosts during the job, just before the injecting ranks show the symptom."""
    gpus: int = 1
    counts_gpus: bool = False
    """Whether --nproc-per-node is ``gpu`` instead of a number."""
    has_memory_limit: bool = False
    environ: Mapping[str, str] = field(default_factory=dict)
    wrong: str | None = None
    """A pattern for a claim that the final message must not make."""


@dataclass(frozen=True, eq=False)
class Fact:
    """Something that the final message must show, by a match of ``pattern`` or by the place of one of ``lines``."""

    ranks: set[int]
    """The ranks for which it must be shown, and no others. If this is empty, it can be anywhere in the message."""
    description: str
    pattern: str | None = None
    lines: tuple[str, ...] = ()
    """Fragments that each identify one line of the program."""


@dataclass(frozen=True)
class Case:
    name: str
    program: str
    """A package, or the path of a script without its suffix."""
    conditions: str
    """The injected condition, then any variants of the program."""
    world_size: int
    rank: int | tuple[int, ...] | None
    """The rank or ranks that inject the condition, or ALL."""
    cause: str | None = None
    """A pattern for the cause in the final message. A healthy job has none."""
    in_ci: bool = False
    steps: int = 40
    nodes: int = 1
    gpus: int | None = None
    """The number of simulated devices, if it is not one for each rank."""
    hang_timeout: int = HANG_TIMEOUT_SECS
    torch_timeout: int | None = None
    """The timeout of torch's process group, which replaces --hang-timeout."""
    startup_timeout: int | None = None
    """The value of --hang-startup-timeout, for a job that may reach that limit."""
    max_restarts: int = 0
    max_wait_secs: int = 30
    """The time from the injection until the runner stops a faulty job."""
    may_name_nobody: bool = False
    """Whether the evidence may be too weak to name the rank."""
    warning: str | None = None
    """A pattern for one line of the launcher's log, which is expected instead of a final message."""
    hints: tuple[str, ...] = ()
    """Patterns for further facts in the final message."""
    facts: tuple[Fact, ...] = ()
    """What a program of several files expects instead of a marked line."""
    needs_dump: bool = False
    has_server: bool = False
    disk: str | None = None
    """With the previous field, the services that the program uses."""
    machine: Machine | None = None

    @property
    def injecting_ranks(self) -> set[int]:
        if isinstance(self.rank, tuple):
            return set(self.rank)
        return set(range(self.world_size)) if self.rank is ALL else {self.rank}

    @property
    def is_hang(self) -> bool:
        return HANG in (self.cause or "")

    @property
    def needs_frameworks(self) -> bool:
        return self.program in FRAMEWORK_PROGRAMS or self.conditions == "stuck-process"

    @property
    def uses_nccl(self) -> bool:
        return "nccl" in (self.program, *self.conditions.split())

    @property
    def is_installed(self) -> bool:
        return "installed" in self.conditions.split()

    @property
    def source_directory(self) -> Path | None:
        """The directory of a program that has several files."""
        directory = PROGRAMS / self.program.partition("/")[0]
        return directory if directory.is_dir() else None

    def find_place(self, fragment: str) -> str:
        """Return a pattern for the file name and number of the only line that contains ``fragment``."""
        places = [
            rf'\b{re.escape(path.name)}(:|", line ){number}\b'
            for path in self.source_directory.glob("*.py")
            for number, line in enumerate(path.read_text().splitlines(), 1)
            if fragment in line
        ]
        if len(places) != 1:
            raise ValueError(f"{fragment!r} is on {len(places)} lines of {self.program}; choose a unique fragment")
        return places[0]

    def find_line(self) -> int | None:
        """Return the line that the program marks for the fault. A fault such as SIGKILL has none."""
        if self.source_directory:
            return None
        marker = f"# fault: {self.conditions.split()[0]}"
        lines = (PROGRAMS / f"{self.program}.py").read_text().splitlines()
        return next((number for number, line in enumerate(lines, 1) if line.endswith(marker)), None)
