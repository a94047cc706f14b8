"""Formats the join window and the table of hosts. The values are untrusted, so they are escaped and truncated."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from flodl_tw.cli.screen import DIM, StyledLine
from flodl_tw.cli.status_text import format_table
from flodl_tw.core.commands import format_command
from flodl_tw.core.formatting import (
    HOST_STATE_NAMES,
    collapse_repeats,
    describe_hard_cap,
    format_count,
    format_duration,
    format_goal,
    format_ranges,
)
from flodl_tw.core.sanitize import make_printable, truncate
from flodl_tw.core.status.wait_reason import describe_closing

MAX_HOSTS: Final = 64
CELL_CHARS: Final = {"HOST": 40, "RANKS": 30, "DEVICES": 30, "GPUS": 80, "LIBTORCH": 30}
"""Maximum widths of the columns whose values come from hosts."""
LAST_COLUMNS: Final = ("JOINED AFTER", "STATE")
OPEN_PHASES: Final = ("waiting", "staging")


class Window(NamedTuple):
    phase: str
    ranks: int
    hosts: int
    usable_ranks: int
    """The ranks that count toward the quorum. ``--rank-multiple`` can leave some out."""
    quorum: int
    target: int | None
    secs_left: int | None
    cap_secs_left: int | None
    start_mode: str | None
    """Launchers before flodl 0.8 do not report it."""
    is_armed: bool
    is_idle: bool = False


class HostRow(NamedTuple):
    host: str
    ranks: Sequence[int]
    devices: Sequence[int]
    gpus: Sequence[str]
    libtorch: str
    joined_at_secs: int
    state: str = ""


def format_labeled(label: str, text: str) -> str:
    return StyledLine(f"  {label:<10}{text}", DIM, slice(12))


def format_window(address: str, window: Window) -> Iterator[str]:
    yield format_labeled("joined", _describe_joined(window))
    if window.phase not in OPEN_PHASES:
        return

    closing = describe_closing(
        ranks=window.usable_ranks,
        quorum=window.quorum,
        target=window.target,
        secs_left=window.secs_left,
        is_manual=window.start_mode == "manual",
        is_idle=window.is_idle,
    )
    yield format_labeled("window", str(closing))

    if window.cap_secs_left is not None:
        cap = format_duration(window.cap_secs_left)
        idle_text = f"a new run replaces this one in {cap}, unless a host joins"
        yield format_labeled("timeout", idle_text if window.is_idle else describe_hard_cap(cap))

    if window.start_mode is not None and window.start_mode != "auto":
        request = "requested" if window.is_armed else f"not requested yet ({format_command('start', address)})"
        yield format_labeled("start", f"{make_printable(window.start_mode, 40)}, {request}")


def _describe_joined(window: Window) -> str:
    """Describe the hosts that have joined, with the goal if the window is open or the quorum is not met."""
    has_quorum = window.usable_ranks >= window.quorum
    goal = format_goal(window.quorum, window.target, " (met)" if has_quorum else " (not met)")
    size = f"{format_count(window.ranks, 'rank')} on {format_count(window.hosts, 'host')}"
    return f"{size}; {goal}" if window.phase in OPEN_PHASES or not has_quorum else size


def format_hosts(hosts: Sequence[HostRow], unlisted: int = 0) -> Iterator[str]:
    """Yield the table of the first hosts, and the number of the others, of which ``unlisted`` are not in ``hosts``."""
    if hosts:
        rows = list(map(_format_row, hosts[:MAX_HOSTS]))
        columns = zip((*CELL_CHARS, *LAST_COLUMNS), *rows, strict=True)
        table = list(zip(*filter(_is_column_needed, columns), strict=True))
        yield ""
        yield from format_table(table, [row[-1] for row in rows])

    more = len(hosts) - MAX_HOSTS + unlisted
    if more > 0:
        yield f"and {format_count(more, 'more host')}; use --json to list all"


def _format_row(row: HostRow) -> tuple[str, ...]:
    state = make_printable(row.state, 20)
    values = (
        make_printable(row.host),
        format_ranges(row.ranks) or "-",
        format_ranges(row.devices) or "-",
        ", ".join(collapse_repeats(map(make_printable, row.gpus))) or "-",
        make_printable(row.libtorch) or "-",
    )
    cells = (truncate(text, max_chars) for text, max_chars in zip(values, CELL_CHARS.values(), strict=True))
    return (*cells, format_duration(row.joined_at_secs), HOST_STATE_NAMES.get(state, state))


def _is_column_needed(column: Sequence[str]) -> bool:
    name, *cells = column
    return name not in ("LIBTORCH", "STATE") or any(cell not in ("", "-") for cell in cells)
