"""The messages that the command of ``--notify`` receives."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum


class Occasion(Enum):
    """The values of ``FLODL_TW_EVENT``."""

    STALL = "stall"
    RESTART = "restart"
    END = "end"


@dataclass(frozen=True, slots=True)
class Notification:
    """The console's lines for one occasion. They are printable, and their secrets are hidden."""

    occasion: Occasion
    lines: tuple[str, ...]
    job_id: str | None = None
    """None for a run of a separate controller."""
    run_id: str = ""

    @property
    def heading(self) -> str:
        return f"job ID: {self.job_id}" if self.job_id else f"run ID: {self.run_id}"
