"""A report as one HTML file, without scripts or external resources."""

from __future__ import annotations

import html
import re
from collections.abc import Iterable, Iterator
from dataclasses import replace
from importlib.resources import files
from typing import Final

from flodl_tw.core.formatting import ACTIVITY_NAMES
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.status import report_text as text
from flodl_tw.core.status.report import DONE, RUNNING, Report, RoundReport
from flodl_tw.core.status.report_evidence import list_evidence
from flodl_tw.core.status.step_text import describe_position, describe_repeated, describe_save

MIN_LABEL_GAP: Final = 0.03
"""The share of the timeline that a round's number needs."""
_BEFORE_FILE_NAME: Final = re.compile(r"/(?=[\w.-]{1,80}\.py\b)")
_PALETTE: Final = (files("flodl_tw.web") / "static" / "palette.css").read_text(encoding="utf-8")
_HEAD: Final = """<!DOCTYPE html>
<html lang="en">
<meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">
<meta name="viewport" content="width=device-width, initial-scale=1">
"""
_STYLE: Final = """body { max-width: 62rem; margin: 2.5rem auto; padding: 0 1rem; font: 15px/1.5 system-ui, sans-serif;
  color: var(--ink); background: var(--ground); overflow-wrap: anywhere; print-color-adjust: exact; }
h1 { font-size: 26px; margin: 0; }
h2 { font-size: 17px; margin: 0; }
:is(h1, h2, dt, summary)::first-letter { text-transform: uppercase; }
header, section { margin: 2rem 0; padding-left: 1rem; border-left: 4px solid var(--color); }
dl { display: grid; grid-template-columns: 6rem 1fr; gap: .3rem; }
dd { margin: 0; }
dt, summary, .axis, .steps { color: var(--soft); }
pre { margin: .3rem 0 .8rem; padding: .7rem; font-size: 13px; white-space: pre-wrap; background: var(--quiet); }
.strip { display: flex; height: 2.2rem; border-radius: 4px; overflow: hidden; }
.strip span, .keys i { background: var(--color); }
.marks { position: relative; height: 1.5rem; margin-top: .7rem; }
.marks a { position: absolute; padding-left: .3rem; border-left: 1px solid; color: inherit; white-space: nowrap; }
.axis { display: flex; justify-content: space-between; font-size: 13px; }
.keys { display: flex; flex-wrap: wrap; gap: .3rem 1.4rem; }
.keys + h2 { margin-top: 2rem; }
.keys i { display: inline-block; width: .7rem; height: .7rem; margin-right: .4rem; border-radius: 2px; }
"""


def _escape(value: str) -> str:
    return html.escape(make_printable(value))


def _format_block(lines: Iterable[str]) -> str:
    """Return preformatted lines. A path that is too long for the screen wraps before its file name, not inside it."""
    return "<pre>" + _BEFORE_FILE_NAME.sub("/<wbr>", "\n".join(map(_escape, lines))) + "</pre>"


def format_html(report: Report) -> str:
    headline = _escape(text.format_headline(report))
    parts = [f"{_HEAD}<style>\n{_PALETTE}{_STYLE}</style>"]
    parts += [f'<title>{headline}</title><header class="{_escape(report.display_result)}"><h1>{headline}</h1><dl>']
    parts += [f"<dt>{label}</dt><dd>{_escape(value)}</dd>" for label, value in text.list_properties(report)]
    parts += ["</dl></header>", *_format_steps(report), *_format_timeline(report)]
    for entry in report.rounds:
        parts += _format_round(report, entry)
    return "\n".join([*parts, "</html>\n"])


def _format_round(report: Report, entry: RoundReport) -> Iterator[str]:
    yield f'<section id="round-{entry.round}" class="{_escape(entry.display_result)}">'
    yield f"<h2>{_escape(text.format_round(report, entry))}</h2>"
    if steps := text.format_round_steps(entry):
        yield f'<div class="steps">{steps}</div>'

    for cause, *details in text.list_causes(entry):
        yield f"<p>{_escape(cause)}</p>"
        if details:
            yield _format_block(details)

    # If the cause shows the source line, the stack and the traceback would each repeat it.
    is_located = bool(entry.stack) and len(entry.cause_lines) > 1
    state = "" if entry.result == DONE or is_located else " open"
    for title, lines in list_evidence(entry):
        yield f"<details{state}><summary>{title}</summary>{_format_block(lines)}</details>"
    yield "</section>"


def _format_steps(report: Report) -> Iterator[str]:
    steps = report.steps
    if steps is None:
        return
    saved = steps.saved_step
    yield f"<h2>{describe_position(replace(steps, saved_step=None))}</h2>"

    if total := steps.total_steps:
        yield f'<div class="meter" aria-hidden="true"><span style="width: {min(1, steps.step / total):.2%}"></span>'
        if saved is not None:
            yield f'<i style="left: {min(1, saved / total):.2%}"></i>'
        yield "</div>"

    yield '<p class="keys">'
    if saved is not None:
        label = describe_save(steps, has_ended=report.result != RUNNING)
        yield f'<span class="{"saved" if total else ""}">{label}</span>'
    if repeated := describe_repeated(report.repeated_steps):
        yield f"<span>restarts undid {repeated}</span>"
    yield "</p>"


def _format_timeline(report: Report) -> Iterator[str]:
    total = report.secs or 1
    last_label = -1.0
    yield '<h2>Timeline by round</h2><div class="marks">'
    for entry in report.rounds:
        position = entry.start / total
        if position >= last_label + MIN_LABEL_GAP:
            last_label = position
            yield f'<a href="#round-{entry.round}" style="left: min({position:.2%}, 100% - 1rem)">{entry.round}</a>'

    yield '</div><div class="strip" aria-hidden="true">'
    for kind, start, end in report.segments:
        title = _escape(f"{ACTIVITY_NAMES.get(kind, kind)} for {text.format_secs(end - start)}")
        yield f'<span class="{_escape(kind)}" style="width: {(end - start) / total:.3%}" title="{title}"></span>'

    ticks = "".join(f"<span>{text.format_secs(report.secs * half / 2)}</span>" for half in range(3))
    yield f'</div><div class="axis">{ticks}</div><p class="keys">'
    for kind, label in text.format_totals(report).items():
        yield f'<span><i class="{kind}"></i>{label}</span>'
    yield "</p>"
