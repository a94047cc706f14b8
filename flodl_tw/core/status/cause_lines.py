"""The console's description of a failure or stall, as the ``lines`` of ``run.json`` and of reports.

The first line is the headline, and the others are its details, without indentation.
"""

from __future__ import annotations

from flodl_tw.core.diagnosis.failure import RunFailure
from flodl_tw.core.diagnosis.failure_text import format_cause, format_stall


def list_cause_lines(cause: RunFailure | str) -> list[str]:
    return [cause] if isinstance(cause, str) else _detach(*format_cause(cause))


def list_stall_lines(stall: RunFailure | None) -> list[str]:
    return [] if stall is None else _detach(*format_stall(stall))


def _detach(headline: str, *details: str) -> list[str]:
    return [headline.removesuffix(":"), *(line.removeprefix("  ") for line in details)]
