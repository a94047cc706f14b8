"""One job of the corpus. Its expectations follow from the injected condition, not from any launcher."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.real.diagnosis.cluster import Host

PROGRAMS = Path(__file__).with_name("programs")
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


@dataclass(frozen=True)
class Case:
    name: str
    program: str
    conditions: str
    """The injected condition, then any variants of the program."""
    world_size: int
    rank: int | None
    """The rank that injects the condition, or ALL."""
    cause: str | None = None
    """A pattern for the cause in the final message. A healthy job has none."""
    in_ci: bool = False
    steps: int = 40
    nodes: int = 1
    gpus: int | None = None
    """The number of simulated devices, if it is not one for each rank."""
    torch_timeout: int | None = None
    """The timeout of torch's process group, which replaces --hang-timeout."""
    startup_timeout: int | None = None
    """The value of --hang-startup-timeout, for a job that hangs before its first collective."""
    max_restarts: int = 0
    max_wait_secs: int = 30
    """The time from the injection until the runner stops a faulty job."""
    may_name_nobody: bool = False
    """Whether the evidence may be too weak to name the rank."""
    warning: str | None = None
    """A pattern for one line of the launcher's log, which is expected instead of a final message."""
    hints: tuple[str, ...] = ()
    """Patterns for further facts in the final message."""
    needs_dump: bool = False
    machine: Machine | None = None

    @property
    def injecting_ranks(self) -> set[int]:
        return set(range(self.world_size)) if self.rank is ALL else {self.rank}

    @property
    def is_hang(self) -> bool:
        return HANG in (self.cause or "")

    @property
    def needs_frameworks(self) -> bool:
        return self.program in ("hf_trainer", "lightning_fit") or self.conditions == "stuck-process"

    def find_line(self) -> int | None:
        """Return the line that the program marks for the fault. A fault such as SIGKILL has none."""
        marker = f"# fault: {self.conditions.split()[0]}"
        lines = (PROGRAMS / f"{self.program}.py").read_text().splitlines()
        return next((number for number, line in enumerate(lines, 1) if line.endswith(marker)), None)
