"""Formats benchmark results as Markdown tables and an SVG chart."""

from __future__ import annotations

import math
from collections.abc import Sequence
from html import escape
from statistics import median
from typing import NamedTuple

OURS = "flodl-tw"
NOISE = 0.2
"""The chart shows a ratio this close to 1 as a tie, because the machines have shared cores."""


class Row(NamedTuple):
    """One measurement, with each contender's samples."""

    name: str
    unit: str
    samples: dict[str, list[float]]

    @property
    def is_score(self) -> bool:
        return self.unit.startswith("of ")

    def format_median(self, contender: str) -> str:
        return f"{format_number(median(self.samples[contender]))} {self.unit}".replace(" /", "/").strip()

    def compute_ratio(self, baseline: str) -> float | None:
        """Return flodl-tw's median divided by the baseline's, if both are positive."""
        ours, theirs = (median(self.samples.get(name, [0])) for name in (OURS, baseline))
        return ours / theirs if min(ours, theirs) > 0 else None


def format_number(value: float) -> str:
    return f"{float(f'{value:.3g}'):,.12g}"


def format_value(row: Row, contender: str) -> str:
    return row.format_median(contender) if contender in row.samples else ""


def format_ratio(row: Row, baseline: str) -> str:
    """Return flodl-tw's ratio to the baseline, with at least two significant digits. Scores have no ratio."""
    ratio = row.compute_ratio(baseline)
    if row.is_score or ratio is None:
        return ""
    decimals = max(2, 1 - math.floor(math.log10(ratio)))
    return f"{ratio:.{decimals}f}"


def capitalize(text: str) -> str:
    return text[0].upper() + text[1:]


def format_markdown(header: list[str], lines: list[list[str]]) -> str:
    return "".join(f"| {' | '.join(cells)} |\n" for cells in (header, ["---"] * len(header), *lines))


def format_table(rows: Sequence[Row]) -> str:
    """Return a table of medians, in which each baseline is followed by flodl-tw's ratio to it."""
    baselines = list(dict.fromkeys(name for row in rows for name in row.samples if name != OURS))
    columns = {
        "Measurement": [capitalize(row.name) for row in rows],
        OURS: [format_value(row, OURS) for row in rows],
    }
    for baseline in baselines:
        columns[baseline] = [format_value(row, baseline) for row in rows]
        ratios = [format_ratio(row, baseline) for row in rows]
        if any(ratios):
            columns["Ratio" if len(baselines) == 1 else f"Ratio to {baseline}"] = ratios
    return format_markdown(list(columns), [list(cells) for cells in zip(*columns.values(), strict=True)])


def format_comparisons(rows: Sequence[Row], omitted_baseline: str | None = None) -> str:
    """Return a table with one line per measurement and baseline, for rows that have different baselines."""
    lines = []
    for row in rows:
        baselines = [name for name in row.samples if name not in (OURS, omitted_baseline)]
        for baseline in baselines or [""]:
            comparison = [baseline, format_value(row, baseline), format_ratio(row, baseline)]
            lines.append([capitalize(row.name), format_value(row, OURS), *comparison])
    return format_markdown(["Measurement", OURS, "Baseline", "Its value", "Ratio"], lines)


def format_grid(rows: Sequence[Row]) -> str:
    """Return a table of flodl-tw's medians, from rows that are named "CASE: COLUMN"."""
    cases: dict[str, dict[str, str]] = {}
    for row in rows:
        case, _, column = row.name.rpartition(": ")
        cases.setdefault(capitalize(case), {})[capitalize(column)] = row.format_median(OURS)
    columns = list(dict.fromkeys(column for cells in cases.values() for column in cells))
    lines = [[case, *(cells.get(column, "") for column in columns)] for case, cells in cases.items()]
    return format_markdown(["Case", *columns], lines)


def draw_chart(title: str, bars: Sequence[tuple[str, Row]], baseline: str) -> str:
    """Draw flodl-tw's advantage for each label and row, on a logarithmic axis. Lower values are better."""
    gains = [(label, row, -math.log(ratio)) for label, row in bars if (ratio := row.compute_ratio(baseline))]
    extremes = [-0.5, 0.5, *(gain for _, _, gain in gains)]
    scale = 290 / (max(extremes) - min(extremes))
    axis, height = round(470 - min(extremes) * scale), 46 + 26 * len(gains)
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="820" height="{height}" viewBox="0 0 820 {height}"',
        ' font-family="sans-serif" font-size="13" fill="#1f2328">',
        '<rect width="100%" height="100%" rx="6" fill="white"/>',
        f'<text x="12" y="22" font-weight="bold">{escape(title)} (log scale)</text>',
        f'<text x="{axis - 8}" y="22" text-anchor="end">worse</text><text x="{axis + 8}" y="22">better</text>',
    ]
    for index, (label, row, gain) in enumerate(gains):
        y, end = 50 + 26 * index, axis + round(gain * scale)
        color, anchor, gap = ("#0969da", "start", 6) if gain >= 0 else ("#bc4c00", "end", -6)
        verdict = f"{math.exp(abs(gain)):.1f}&#215;"
        if abs(math.exp(-gain) - 1) < NOISE:
            color, verdict = "#8c959f", "within noise"
        values = " vs. ".join(row.format_median(name) for name in (OURS, baseline))
        parts += [
            f'<text x="12" y="{y}">{escape(label)}</text>',
            f'<text x="270" y="{y}" fill="#59636e">{escape(values)}</text>',
            f'<rect x="{min(axis, end)}" y="{y - 13}" width="{abs(end - axis)}" height="17" fill="{color}"/>',
            f'<text x="{end + gap}" y="{y}" text-anchor="{anchor}">{verdict}</text>',
        ]
    return "\n".join([*parts, f'<path d="M{axis} 10V{height - 10}" stroke="#59636e"/>', "</svg>\n"])
