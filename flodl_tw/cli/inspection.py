"""The ``stacks`` and ``logs`` commands."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final

from twisted.internet.task import deferLater

from flodl_tw.agent.console import is_terminal
from flodl_tw.cli import terminal
from flodl_tw.cli.client import REFUSED, ControllerClient
from flodl_tw.cli.log_printer import LogPrinter
from flodl_tw.cli.operator import OK, LineWriter, post, run_with_token
from flodl_tw.config import command_options as opt
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.formatting import format_count, format_ranks
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.wire.stacks import read_frame

POLL_SECS: Final = 1.0
MAX_LISTED_HOSTS: Final = 4


def stacks(args: Mapping[str, object], program: list[str], environ: Mapping[str, str]) -> int:
    options = OptionReader(args, environ)
    return run_with_token(options, partial(print_stacks, rank=options[opt.STACK_RANK]))


def logs(args: Mapping[str, object], program: list[str], environ: Mapping[str, str]) -> int:
    options = OptionReader(args, environ)
    rank = options[opt.LOG_RANK]
    can_redraw = is_terminal(sys.stdout, environ)
    show = partial(print_logs, warn=terminal.log, rank=rank, follow=options[opt.FOLLOW_LOGS], can_redraw=can_redraw)
    return run_with_token(options, show, output_rank=rank)


async def print_stacks(client: ControllerClient, write: LineWriter, *, rank: int | None) -> int:
    """Print each distinct stack, innermost call last, with its ranks. Return 1 if no stack is available."""
    groups = (await post(client, "/stacks", {"rank": rank})).get_objects("groups")
    write("\n\n".join(map(_format_group, groups)))
    return OK if any(group.get_objects("frames") for group in groups) else REFUSED


def _format_group(group: Fields) -> str:
    hosts = group.get_strs("hosts")
    names = ", ".join(hosts) if len(hosts) <= MAX_LISTED_HOSTS else format_count(len(hosts), "host")
    lines = [f"{format_ranks(group.get_ints('ranks'))} on {names}{' (suspected)' * group.get_bool('suspected')}:"]
    lines += [f"  {read_frame(frame)}" for frame in reversed(group.get_objects("frames"))]
    if handled := group.get_optional("handled", group.get_str):
        lines.append(f"  while handling {handled}")
    if error := group.get_optional("error", group.get_str):
        lines.append(f"  no stack: {error}")
    return "\n".join(map(make_printable, lines))


async def print_logs(
    client: ControllerClient, write: LineWriter, *, warn: LineWriter, rank: int, follow: bool, can_redraw: bool = False
) -> int:
    """Print a rank's output through ``write``, and headings and problems through ``warn``."""
    printer = LogPrinter(write, client.clock.seconds, can_redraw)
    offsets: dict[str, int] = {}
    errors: dict[str, str | None] = {}
    try:
        while True:
            response = await post(client, "/logs", {"rank": rank, "offsets": offsets})
            parts = {part.get_str("key"): part for part in response.get_objects("rounds")}
            for key, part in parts.items():
                latest = [*parts.values()][-1]
                heading = [] if key in offsets else [_format_heading(rank, part, latest)]
                for note in (*heading, *_list_problems(part, errors.get(key))):
                    printer.finish_bar()
                    warn(make_printable(note))
                offsets[key] = _print_part(printer, part, may_continue=follow and part is latest)
            offsets = {key: offsets[key] for key in parts}
            errors = {key: part.get_optional("error", part.get_str) for key, part in parts.items()}
            if not follow or response.get_bool("ended"):
                return REFUSED if all(errors.values()) else OK
            await deferLater(client.clock, POLL_SECS)
    finally:
        printer.finish_bar()


def _format_heading(rank: int, part: Fields, latest: Fields) -> str:
    round_ = f"{'failed ' * part.get_bool('failed')}round {part.get_int('round')}"
    is_earlier = part.get_str("run_id") != latest.get_str("run_id")
    return f"rank {rank} on {part.get_str('host')}, {round_}{' of an earlier run' * is_earlier}:"


def _list_problems(part: Fields, known_error: str | None) -> Iterator[str]:
    if (error := part.get_optional("error", part.get_str)) and error != known_error:
        yield error
    if skipped := part.get_int("skipped_bytes"):
        yield f"skipped {format_count(skipped, 'byte')}; use launch --log-dir or join --log-dir to keep all output"


def _print_part(printer: LogPrinter, part: Fields, *, may_continue: bool) -> int:
    """Print one round's new lines, and return the offset from which to continue."""
    lines = list(map(make_printable, part.get_strs("lines")))
    offset = part.get_int("offset")
    bar_offset = part.get_int("bar_offset") if "bar_offset" in part else offset
    if not (may_continue and lines and bar_offset < offset):
        printer.print_lines(lines)
        return offset
    printer.print_lines(lines[:-1])
    printer.update_bar(lines[-1])
    return bar_offset
