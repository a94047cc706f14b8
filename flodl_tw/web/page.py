"""The dashboard at ``/``, rendered from ``run.json``. JavaScript is optional and adds live updates.

The HTML is built from escaped strings: a template engine blocks the reactor for a second with thousands of hosts.

The tests are in ``tests/unit/web/test_resource.py``.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping
from html import escape
from importlib.resources import files
from pathlib import PurePath
from typing import Any, Final

from flodl_tw.core.commands import HostRequirements, format_join_commands
from flodl_tw.core.formatting import (
    ACTIVITY_NAMES,
    HOST_STATE_NAMES,
    collapse_repeats,
    describe_foreign_protocols,
    describe_rounds,
    format_count,
    format_duration,
    format_fraction,
    format_ranks,
    pluralize,
)
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.status.conditions import name_host_status, name_run_status
from flodl_tw.core.status.report_text import RESULT_NAMES
from flodl_tw.core.status.step_text import describe_position
from flodl_tw.core.status.steps import Steps
from flodl_tw.web.run_json import RunJson

MAX_HOST_ROWS: Final = 500
MAX_TEXT_CHARS: Final = 300
_NO_REQUIREMENTS: Final = HostRequirements()
CONTENT_SECURITY_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; form-action 'none'; "
    "frame-ancestors 'none'; base-uri 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
)
"""Allows only same-origin resources, and forbids scripts to parse strings as HTML."""
PAGE_HEADERS: Final = {
    b"content-security-policy": CONTENT_SECURITY_POLICY.encode(),
    b"x-content-type-options": b"nosniff",
    # The page's URL has the key, which a Referer must not repeat.
    b"referrer-policy": b"strict-origin",
}
_CONTENT_TYPES: Final = {".css": b"text/css", ".js": b"text/javascript", ".svg": b"image/svg+xml"}
STATIC: Final = {
    file.name: (_CONTENT_TYPES[PurePath(file.name).suffix], file.read_bytes())
    for file in (files("flodl_tw.web") / "static").iterdir()
}
"""Content type and data by file name, preloaded so that request paths never reach the file system."""
API_PATHS: Final = ("state.json", "run.json", "store.json", "runs", "metrics")
LINK: Final = '<a href="{0}">{0}</a>'
UNSTYLED: Final = '<p id="unstyled">This page is not updating. Behind a proxy, end its URL with a slash.</p>'
"""The style sheet hides this, so it appears only if the relative links fail."""
HEAD: Final = (
    '<!DOCTYPE html>\n<html lang="en"><head><meta charset="utf-8">'
    '<meta name="viewport" content="width=device-width, initial-scale=1">'
    '<meta name="color-scheme" content="light dark">'
    '<noscript><meta http-equiv="refresh" content="5"></noscript><link rel="icon" href="static/icon.svg">'
    '<link rel="stylesheet" href="static/palette.css"><link rel="stylesheet" href="static/page.css">'
    '<script type="module" src="static/page.js"></script>'
)


def _tag(name: str, text: str, attributes: str = "") -> str:
    text = make_printable(text)
    if len(text) > MAX_TEXT_CHARS:
        text = text[:MAX_TEXT_CHARS] + "…"
    return f"<{name}{attributes}>{escape(text)}</{name}>"


def _table(headings: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    head = "".join(_tag("th", heading, ' scope="col"') for heading in headings)
    body = "".join(f"<tr>{''.join(_tag('td', cell) for cell in row)}</tr>" for row in rows)
    return f"<table><thead><tr>{head}</tr></thead><tbody>{body}</tbody></table>"


def _section(name: str, heading: str, body: str) -> str:
    """Render a section that the scripts update. It is hidden while empty."""
    hidden = "" if body else " hidden"
    return f'<section id="{name}"{hidden}><h2>{heading}</h2><div class="body">{body}</div></section>'


def _folded_section(name: str, heading: str, body: str) -> str:
    """Render a section like ``_section``, with only its heading visible until the user clicks it."""
    content = f'<details><summary>{heading}</summary><div class="body">{body}</div></details>'
    return f'<section id="{name}"{"" if body else " hidden"}>{content}</section>'


def _diagnostics(run: Mapping[str, Any]) -> str:
    rows = [
        (", ".join(item["who"]) + (f" and {item['more']} more" if item["more"] else ""), item["what"], item["todo"])
        for item in run["troubles"]
        if not item["is_headline"]
    ]
    return _table(("Host", "Problem", "What to do"), rows) if rows else ""


def _stats(run: Mapping[str, Any]) -> str:
    if run["display_status"] == "stopping":
        return ""

    window = run["window"]
    stats = [
        (pluralize("rank", run["joined_ranks"]), run["joined_ranks"]),
        (pluralize("host", run["joined_hosts"]), run["joined_hosts"]),
        ("quorum", window["quorum"]),
    ]
    if window["target"] is not None:
        stats.append(("target", window["target"]))
    stats += _list_countdowns(window)
    return "".join(f"<div>{_tag('dt', name)}{_tag('dd', str(value))}</div>" for name, value in stats)


def _list_countdowns(window: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the label and value of each of the join window's deadlines."""
    if not window["open"] or window["idle"]:
        return

    if window["start"] != "manual":
        # The world forms as soon as it has the target, so a target that equals the quorum leaves nothing to wait for.
        if window["target"] == window["quorum"] or not window["window_secs_left"]:
            yield "window closes", "with a quorum"
        else:
            yield "window closes in", format_duration(window["window_secs_left"])
    yield "until the maximum join timeout", format_duration(window["cap_secs_left"] or 0)


def _steps(run: Mapping[str, Any]) -> str:
    steps = run["steps"]
    if steps is None:
        return ""
    has_ended = run["report"]["result"] != "running"
    now = None if has_ended else run["report"]["secs"]
    text = describe_position(Steps.from_json(Fields(steps)), steps["secs_left"], now, has_ended=has_ended)
    return _tag("p", text.capitalize(), ' class="position"')


def _hosts(run: Mapping[str, Any]) -> str:
    members = run["members"]
    if not members:
        return ""

    rows = (
        (
            item["host"],
            HOST_STATE_NAMES.get(item["status"]) or name_host_status(item["status"], run["display_status"]),
            item["link"],
            "" if item["state"] == "spare" else format_ranks(item["ranks"]),
            item["address"],
            "; ".join(collapse_repeats(item["gpus"])),
            "" if run["job_id"] else item["libtorch"],
            _exits(item),
        )
        for item in members[:MAX_HOST_ROWS]
    )
    table = _table(("Host", "State", "Connection", "Ranks", "Address", "GPUs", "libtorch", "Exits"), rows)
    more = run["more_members"] + max(0, len(members) - MAX_HOST_ROWS)
    return table + (_tag("p", f"And {format_count(more, 'more host')}: see state.json.") if more else "")


def _exits(member: Mapping[str, Any]) -> str:
    ended = member["exits"]
    failed = [
        f"rank {item['rank']} {'was' if item['code'] < 0 else 'with'} {item['text']}" for item in ended if item["code"]
    ]
    return ", ".join([f"{len(ended)} of {len(member['ranks'])}", *failed]) if ended else ""


def _store(run: Mapping[str, Any]) -> str:
    store = run["store"]
    failover = run.get("failover")
    # Resumable rounds do not use this store, so it would show that no rank has connected.
    if store is None or (failover and failover["resumable"]):
        return ""

    lines = [
        f"{format_fraction(store['workers'], store['world_size'], 'rank')} connected, "
        f"{format_count(store['keys'], 'key')}"
    ]
    for item in store["waiting"]:
        lines.append(f"{format_count(item['clients'], 'client')} waiting for {item['key']}, {item['seconds']} s so far")
    return "".join(_tag("p", line) for line in lines)


def _rounds(run: Mapping[str, Any]) -> str:
    ended = [(item["round"], item["lines"], int(item["ended_at_secs"])) for item in run["rounds"]]
    unavailable = {*(entry["host"] for entry in run["quarantine"]), *run.get("silent_hosts", ())}
    waiting = [(item["host"], item["ranks"]) for item in run["waiting"] if item["host"] not in unavailable]
    if run["phase"] in ("done", "failed"):
        waiting = []
    lines = describe_rounds(run["round"], run["restarts"], run["restarts_left"], ended, waiting, run["details"])
    return "".join(_tag("p", line) for line in lines)


def _connections(run: Mapping[str, Any]) -> str:
    connections = run["connections"]
    ended = ", ".join(f"{end} {count}" for end, count in sorted(connections["ended"].items()))
    foreign = describe_foreign_protocols(connections["strangers"], connections["strangers_from"])
    dropped = _tag("p", f"Connections dropped since startup: {ended}.") if ended else ""
    return dropped + (_tag("p", foreign) if foreign else "")


def _join(run: Mapping[str, Any], endpoint: str, required: HostRequirements) -> str:
    if run["job_id"] or not run["window"]["open"]:
        return ""
    commands = format_join_commands(endpoint, required)
    # _tag would truncate a long command.
    return "".join(f"<p><code>{escape(make_printable(command))}</code></p>" for command in commands)


def _header(run: Mapping[str, Any]) -> str:
    headline = _tag("p", run["headline"], ' id="headline"')
    headline += f'<div id="details">{"".join(_tag("div", line) for line in run["details"])}</div>'
    headline += _tag("p", "".join(item["todo"] for item in run["troubles"] if item["is_headline"]), ' id="hint"')

    status = run["display_status"]
    phase = _tag("h1", RESULT_NAMES.get(status, status).capitalize())
    label = f"job {run['job_id']}" if run["job_id"] else f"run {run['run_id']}"
    name = _tag("span", " · ".join(filter(None, (run["report"]["script"], label))), ' id="run"')

    return (
        f'<header><p id="bar">{name} <span id="live" role="status">'
        f'</span></p><div id="summary" class="{status}">'
        f'<div id="top">{phase}<div id="operator"></div></div>{headline}</div>'
        f'<div id="figures"><dl class="body">{_stats(run)}</dl></div></header>'
    )


def render_refusal(reason: str) -> bytes:
    """Return the page for a browser that may not read the status."""
    return (
        '<!DOCTYPE html>\n<html lang="en"><head><meta charset="utf-8">'
        '<meta name="viewport" content="width=device-width, initial-scale=1">'
        '<meta name="color-scheme" content="light dark"><title>Key needed · flodl</title></head>'
        "<body><h1>This page needs the key from the dashboard link</h1>"
        "<p>Look for the line with <code>dashboard:</code> in the output of the job's first host, or in the "
        "controller's log. Its link ends in <code>?view=KEY</code>. If you use a tunnel or a proxy, add that part to "
        "this page's address. Each job has its own key.</p>"
        f"<p><small>Refused: {escape(make_printable(reason))}.</small></p></body></html>\n"
    ).encode()


class Dashboard:
    """Caches the rendered dashboard until ``run.json`` changes."""

    def __init__(self, run_json: RunJson) -> None:
        self._run_json = run_json
        self._cache_key = (b"", "", _NO_REQUIREMENTS)
        self._body = b""

    def body(self, endpoint: str, required: HostRequirements = _NO_REQUIREMENTS) -> bytes:
        """Return the HTML. ``endpoint`` and ``required`` determine the join command."""
        document = self._run_json.body()
        cached_document, cached_endpoint, cached_required = self._cache_key
        if cached_document is not document or (cached_endpoint, cached_required) != (endpoint, required):
            self._cache_key = document, endpoint, required
            run = json.loads(document)
            run["display_status"] = name_run_status(Fields(run))
            self._body = _render_page(run, endpoint, required).encode()
        return self._body


def _render_page(run: Mapping[str, Any], endpoint: str, required: HostRequirements) -> str:
    """Render the whole page. Only the scripts fill the sections whose body is ``""`` here."""
    status = run["display_status"]
    wide = _section("troubles", "Needs attention", _diagnostics(run))
    wide += _section("steps", "Steps", _steps(run))
    wide += _section("phases", "Timeline by round", "") + _section("rounds", "Earlier rounds and spares", _rounds(run))

    left = (
        _section("hosts", "Hosts", _hosts(run))
        + _section("ranks", "Ranks", "")
        + _section("gpus", "GPUs", "")
        + _section("facts", "Compatibility", "")
        + _section("join", "Join a host", _join(run, endpoint, required))
    )
    right = (
        _section("output", "Output of rank 0", "")
        + _section("progress", "Progress", "")
        + _section("events", "Events", "")
        + _section("window", "Ranks joined", "")
        + _folded_section("store", "Store", _store(run))
        + _folded_section("connections", "Connections", _connections(run))
    )

    return (
        f"{HEAD}<title>{RESULT_NAMES.get(status, status)} · flodl</title></head>"
        f'<body data-status="{status}" data-result-names="{escape(json.dumps(RESULT_NAMES))}" '
        f'data-activity-names="{escape(json.dumps(ACTIVITY_NAMES))}">{UNSTYLED}{_header(run)}'
        f'<main>{wide}<div class="columns"><div>{left}</div><div>{right}</div></div></main>'
        f"<footer><p>API: {', '.join(map(LINK.format, API_PATHS))}</p></footer></body></html>\n"
    )
