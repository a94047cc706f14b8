"""Fits the table of ``jobs`` to a terminal."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from flodl_tw.cli.screen import count_columns, truncate_columns

Cell = Sequence[str]
"""The wordings of one cell, longest first."""

GAP: Final = 2
OPTIONAL_COLUMNS: Final = ("STARTED", "RESTARTS", "DURATION")
"""The columns that a narrow terminal omits, in this order."""
MIN_SCRIPT_COLUMNS: Final = 10
SCRIPT_COLUMNS: Final = 16
CAUSE_COLUMNS: Final = 40
"""Optional columns are omitted until the script and the cause have these widths."""


def fit_table(rows: Sequence[Mapping[str, Cell]], max_columns: int | None) -> list[list[str]]:
    """Return the header and the rows. Without ``max_columns``, every cell is complete."""
    widths = {name: max(len(name), *(count_columns(row[name][0]) for row in rows)) for name in rows[0]}
    if max_columns is not None:
        _narrow(widths, [row["CAUSE"] for row in rows], max_columns)
    return [list(widths), *([_fit_cell(row[name], width) for name, width in widths.items()] for row in rows)]


def _narrow(widths: dict[str, int], causes: Sequence[Cell], max_columns: int) -> None:
    script = widths["SCRIPT"]
    cause = widths["CAUSE"]
    min_script = min(script, SCRIPT_COLUMNS)
    min_cause = _measure_causes([cell[-1:] for cell in causes], CAUSE_COLUMNS)

    others = sum(widths.values()) - script - cause + GAP * (len(widths) - 1)
    room = max_columns - others
    for name in OPTIONAL_COLUMNS:
        if room < min_script + min_cause:
            room += widths.pop(name) + GAP

    # The cause gets up to three fifths of the room, and anything that the script does not need.
    cause_share = _measure_causes(causes, max(min_cause, 3 * room // 5))
    widths["SCRIPT"] = min(script, max(MIN_SCRIPT_COLUMNS, room - cause_share))
    widths["CAUSE"] = max(len("CAUSE"), room - widths["SCRIPT"])


def _measure_causes(causes: Sequence[Cell], max_width: int) -> int:
    return max(len("CAUSE"), *(count_columns(_fit_cell(cell, max_width)) for cell in causes))


def _fit_cell(cell: Cell, width: int) -> str:
    return next((text for text in cell if count_columns(text) <= width), None) or truncate_columns(cell[-1], width)
