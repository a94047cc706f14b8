"""The table of faulty and healthy jobs. Expectations follow from the injected condition, not from any launcher."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

PROGRAMS = Path(__file__).with_name("programs")
HANG_TIMEOUT_SECS = 5
OTHER_PID = os.getpid()
"""The process that nvidia-smi shows on an occupied GPU. It is alive and not part of the job."""
ALL = None
HANG = r"\bhang\b|no progress|\bstall|timed out|\btimeout\b"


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

    @property
    def injecting_ranks(self) -> set[int]:
        return set(range(self.world_size)) if self.rank is ALL else {self.rank}

    @property
    def is_hang(self) -> bool:
        return HANG in (self.cause or "")

    @property
    def needs_frameworks(self) -> bool:
        return self.program in ("hf_trainer", "lightning_fit")

    def find_line(self) -> int | None:
        """Return the line that the program marks for the fault. A fault such as SIGKILL has none."""
        marker = f"# fault: {self.conditions.split()[0]}"
        lines = (PROGRAMS / f"{self.program}.py").read_text().splitlines()
        return next((number for number, line in enumerate(lines, 1) if line.endswith(marker)), None)


ABSENT = f"{HANG}|not called init_process_group"
BAD_LABEL = r"Target \d+ is out of bounds"
BAD_SHAPE = "shapes cannot be multiplied"
CORRUPT = r"corrupt sample \d+"
DIVERGED = r"loss diverged at step \d+"
ECC = "uncorrectable ECC"
GPU_COUNT = (r"\b2 (\w+ )?GPUs", "nproc.per.node")
UNMONITORED = r"hang-(startup-)?timeout|hang detection"

CASES = (
    # Exceptions and crashes
    Case("ddp-exception", "ddp", "diverged", 2, 1, DIVERGED),
    Case("ddp-library-error", "ddp", "bad-shape", 2, 0, BAD_SHAPE),
    Case("ddp-chained", "ddp", "chained", 1, 0, "Expecting property name"),
    Case("ddp-loader-crash", "ddp", "corrupt-sample workers", 1, 0, CORRUPT),
    Case("ddp-raised-stuck", "ddp", "diverged prefetcher", 2, 1, DIVERGED, max_wait_secs=45),
    Case("ddp-segfault", "ddp", "segfault", 2, 1, "SIGSEGV|segmentation fault", in_ci=True),
    Case("ddp-killed", "ddp", "killed", 2, 1, "SIGKILL"),
    Case("manual-all-raise", "manual", "bad-shape", 8, ALL, BAD_SHAPE),
    Case("manual-handled-crash", "manual", "bad-shape handler", 2, 1, BAD_SHAPE),
    Case("manual-long-message", "manual", "long-message", 1, 0, "in loading state_dict"),
    Case("manual-missing-file", "manual", "missing-file", 2, 1, "No such file.*vocabulary"),
    Case("manual-exit", "manual", "exit", 2, 1, "no shards are left"),
    Case("fsdp-exception", "fsdp", "bad-dtype", 2, 1, "same dtype"),
    Case("fsdp-disk-full", "fsdp", "disk-full", 2, 1, "No space left on device", steps=5, in_ci=True),
    Case("pipeline-exception", "pipeline", "bad-view", 2, 1, "invalid for input of size"),
    Case("trainer-loader-crash", "hf_trainer", "bad-text workers", 2, 1, "can't decode byte"),
    Case("trainer-bad-token", "hf_trainer", "bad-token", 1, 0, "index out of range"),
    Case("lightning-exception", "lightning_fit", "bad-label", 2, 1, BAD_LABEL, in_ci=True),
    Case("lightning-all-raise", "lightning_fit", "bad-label", 2, ALL, BAD_LABEL),
    # Hangs
    Case("ddp-loader-hang", "ddp", "stuck-read workers", 2, 1, HANG),
    Case("ddp-saving-thread-hang", "ddp", "stuck-save", 2, 0, HANG),
    Case("ddp-gil-deadlock", "ddp", "gil-deadlock", 2, 1, HANG),
    Case("ddp-stopped", "ddp", "stopped", 2, 1, HANG),
    Case("manual-hang", "manual", "stuck-read", 4, 2, HANG),
    Case("manual-all-hang", "manual", "stuck-read", 2, ALL, HANG, nodes=2, may_name_nobody=True, in_ci=True),
    Case("manual-only-rank-hang", "manual", "stuck-read", 1, 0, HANG, may_name_nobody=True),
    Case("manual-short-timeout", "manual", "stuck-read", 2, 1, HANG, torch_timeout=8),
    Case("manual-no-init", "manual", "stuck-download", 2, ALL, HANG, warning=UNMONITORED),
    Case("wrapper-hang", "wrapper", "stuck-read", 2, 1, HANG, warning=UNMONITORED),
    Case("fsdp-hang", "fsdp", "stuck-forward", 2, 0, HANG),
    Case("pipeline-hang", "pipeline", "stuck-forward", 3, 1, HANG),
    Case("trainer-loader-hang", "hf_trainer", "stuck-read workers", 2, 1, HANG, in_ci=True),
    Case("lightning-loader-hang", "lightning_fit", "stuck-read workers", 1, 0, HANG, may_name_nobody=True),
    # Faults on the simulated device
    Case("nccl-exception", "nccl", "corrupt-sample", 2, 1, CORRUPT),
    Case("nccl-hang-dump", "nccl", "stuck-read", 2, 1, HANG, needs_dump=True),
    Case("nccl-gpu-hang", "nccl", "stuck-kernel rank-0-logs", 3, 1, HANG, may_name_nobody=True, in_ci=True),
    Case("nccl-peer-saving", "nccl", "stuck-read save", 3, 1, HANG, in_ci=True),
    Case("nccl-fake-group", "nccl", "stuck-read fake-group", 2, 1, HANG),
    Case("nccl-short-timeout", "nccl", "stuck-read", 2, 1, HANG, torch_timeout=8, max_wait_secs=60),
    Case("nccl-absent", "nccl", "absent", 2, 0, ABSENT, torch_timeout=8, max_wait_secs=60),
    Case("nccl-ecc", "nccl", "ecc", 2, 1, ECC, in_ci=True),
    Case("nccl-needs-reset", "nccl", "ecc needs-reset", 2, 1, ECC, max_restarts=1, warning=r"GPU.*\breset\b"),
    Case("nccl-network-error", "nccl", "network-error", 2, 1, "system ?error"),
    Case("nccl-out-of-memory", "nccl", "out-of-memory", 2, 1, "out of memory", hints=(rf"\b{OTHER_PID}\b",)),
    Case("nccl-invalid-device", "nccl", "invalid-device", 3, 2, "invalid device", gpus=2, hints=GPU_COUNT),
    # Healthy jobs
    Case("healthy-one-rank", "manual", "verbose", 1, 0, steps=100, in_ci=True),
    Case("healthy-one-rank-silent", "manual", "compute", 1, 0, steps=100),
    Case("healthy-late-rank", "manual", "slow-download", 2, 0, steps=5),
    Case("healthy-straggler", "ddp", "straggler slow-save", 2, 1, steps=12),
    Case("healthy-logged-errors", "ddp", "caught-error thread-error", 2, 1, steps=70),
    Case("healthy-final-upload", "ddp", "final-upload", 2, 0, steps=15),
    Case("healthy-fsdp-slow-disk", "fsdp", "slow-disk", 2, 1, steps=15),
    Case("healthy-pipeline", "pipeline", "slow-stage", 3, 1, steps=30),
    Case("healthy-trainer-evaluation", "hf_trainer", "evaluate workers", 2, ALL, steps=20),
    Case("healthy-lightning-slow-save", "lightning_fit", "slow-save", 2, 0, steps=20),
    Case("healthy-nccl-pipeline", "nccl", "pipeline", 2, ALL, steps=100, in_ci=True),
    Case("healthy-nccl-long-kernel", "nccl", "long-kernel save rank-0-logs fake-group", 2, 1),
)
