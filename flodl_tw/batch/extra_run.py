"""From Slurm 24.05 and before 26.05.5, a job that was preempted with GraceTime starts once more when it ends.

A file tells that run its number and the job's exit status. It is empty from the preemption until the job's end.

The extra run exits with that status, without training. After ``flodl-tw abort``, the job is cancelled instead, so it
ends as CANCELLED and not as FAILED. With ``PreemptMode=CANCEL``, there is no extra run, and the finished job is
PREEMPTED.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path


class ExtraRun:
    """Ignores disk errors. Without the file, the extra run only resumes a training that has ended."""

    def __init__(self, directory: Path, environ: Mapping[str, str], program: Sequence[str]) -> None:
        # Slurm reuses job IDs, so the name also depends on the command.
        digest = zlib.crc32(ascii(list(program)).encode())
        self._path = directory / f".preempted.{environ['SLURM_JOB_ID']}.{digest}"
        self._run = int(environ.get("SLURM_RESTART_COUNT") or 0)

    @property
    def is_expected(self) -> bool:
        with suppress(OSError):
            return self._path.exists()
        return False

    def expect(self) -> None:
        with suppress(OSError):
            self._path.touch()

    def forget(self) -> None:
        with suppress(OSError):
            self._path.unlink()

    def record_end(self, status: int) -> None:
        with suppress(OSError):
            self._path.write_text(f"{self._run + 1} {status}\n")

    def take_status(self) -> int | None:
        """Return the job's exit status if this is its extra run."""
        try:
            run, status = map(int, self._path.read_text().split())
        except (OSError, ValueError):
            return None
        self.forget()
        return status if run == self._run else None
