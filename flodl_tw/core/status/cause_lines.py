"""The console's description of a failure or stall, as the ``lines`` of ``run.json`` and of reports.

The first line is the headline, and the others are its details, without indentation.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from flodl_tw.core.diagnosis.failure import RunFailure
from flodl_tw.core.diagnosis.failure_text import format_cause, format_stall
from flodl_tw.core.diagnosis.host_faults import MAX_NOTES, HostFault


def list_cause_lines(cause: RunFailure | str) -> list[str]:
    return [cause] if isinstance(cause, str) else _detach(*format_cause(cause))


def list_stall_lines(stall: RunFailure | None, faults: Sequence[HostFault]) -> list[str]:
    """Describe a stall and the hosts' faults. A fault that can cause the stall replaces the suspicion of a rank."""
    if stall is None or stall.pause is None:
        return []
    texts = [fault.text for fault in faults[:MAX_NOTES]]
    if not any(fault.is_cause for fault in faults):
        return _detach(*format_stall(stall), *texts)
    headline, *details = format_stall(replace(stall, rank=None, notes=(), pause=replace(stall.pause, evidence="")))
    return _detach(headline, *texts, *details)


def _detach(headline: str, *details: str) -> list[str]:
    return [headline.removesuffix(":"), *(line.removeprefix("  ") for line in details)]
