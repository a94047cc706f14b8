"""The sections of ``run.json`` on the join window and its refusals."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from math import ceil
from typing import Final

from flodl_tw.core.membership.window_policy import StartMode
from flodl_tw.core.run.join_window import JoinWindow
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.run import Run
from flodl_tw.core.sanitize import make_printable, quote_name
from flodl_tw.core.status.wait_reason import Obstacles, WaitReason, describe_closing, explain_wait

MAX_MISSING_HOSTS: Final = 2000
MAX_NODE_LIST_CHARS: Final = 200


def refusals_view(window: JoinWindow) -> list[dict[str, object]]:
    """Return the recent refusals, newest first."""
    return [
        {
            # The name is stored sanitized and quoted.
            "host": entry.host[1:-1],
            "address": entry.address,
            "code": entry.refusal.code.value,
            "reason": entry.refusal.text,
            "problem": entry.refusal.problem,
            "hint": entry.refusal.hint,
            "value": entry.refusal.value,
            "expected": entry.refusal.expected,
            "times": entry.times,
            "at_secs": round(entry.at, 3),
            "is_current": entry.is_current,
        }
        for entry in reversed(list(window.refused_hosts))
    ]


def window_view(
    run: Run, *, credentialed: bool, interrupted: Iterable[str] = (), is_stopping: bool = False
) -> dict[str, object]:
    """Return the join window. ``interrupted`` are the hosts that Ctrl-C has stopped. A stopping job misses no host."""
    window = run.window
    settings = window.settings
    window_secs, cap_secs = window.countdowns() if run.is_open else (None, None)

    reason = None
    closing = None
    missing = find_missing_hosts(run) if run.is_open and not is_stopping else []
    if run.is_open:
        reason = _explain_wait(run, missing, interrupted)
        closing = describe_closing(
            ranks=window.usable_ranks,
            quorum=settings.min_rank_start,
            target=settings.target_ranks,
            secs_left=window_secs,
            is_manual=settings.start_mode is StartMode.MANUAL,
            is_idle=run.is_idle,
        )

    return {
        "open": run.is_open,
        "idle": run.is_idle,
        "usable_ranks": window.usable_ranks if run.is_open else None,
        "quorum": settings.min_rank_start,
        "target": settings.target_ranks,
        "start": settings.start_mode.value,
        "armed": window.armed,
        "credentialed": credentialed,
        "auth_problems": sorted(window.auth_failures),
        "window_secs_left": window_secs,
        "cap_secs_left": cap_secs,
        "blocking_on": reason and str(reason),
        "countdown": reason._asdict() if reason and reason.secs is not None else None,
        "closing": closing and closing._asdict(),
        "missing_hosts": missing[:MAX_MISSING_HOSTS],
    }


def find_missing_hosts(run: Run) -> list[str]:
    """Return the names of the hosts whose places in the next world are empty, as far as the run knows them."""
    target = run.window.settings.target_ranks
    if target is not None and run.window.usable_ranks >= target:
        return []
    if run.latest_round is not None:
        return _find_lost_hosts(run.window, run.latest_round)

    layout = run.settings.launch.layout
    listed = layout.hosts or run.settings.listed_hosts
    if not listed:
        return []
    joined = {layout.resolve(member.host) for member, _ in run.ledger.roster()}
    return [host for host in listed if host not in joined]


def _find_lost_hosts(window: JoinWindow, previous: Round) -> list[str]:
    names = [member.host for member in previous.members]
    absent = window.departing.union(window.unreachable)
    present = {member.host for member, _ in window.ledger.roster() if member not in absent}
    lost = [host for host in names if host not in present]

    # A replacement takes no particular host's place.
    replacements = {member.host for member in window.ledger.world()}.difference(names)
    return lost[len(replacements) :]


def _explain_wait(run: Run, missing: Iterable[str], interrupted: Iterable[str]) -> WaitReason:
    window = run.window
    node_list = run.settings.node_list if window.expected.missing else ""
    obstacles = replace(
        _find_obstacles(window),
        interrupted=[quote_name(host) for host in interrupted if window.ledger.member(host) is None],
        missing=list(map(quote_name, missing)),
        node_list=make_printable(node_list, MAX_NODE_LIST_CHARS),
    )
    return explain_wait(window.settings, window.snapshot(), obstacles, is_idle=run.is_idle, is_job=window.is_job)


def _find_obstacles(window: JoinWindow) -> Obstacles:
    refused: dict[str, list[str]] = {}
    for entry in window.refused_hosts:
        if entry.is_current:
            refused.setdefault(entry.refusal.code.value, []).append(entry.host)

    barrier = window.barrier
    hosts = barrier.list_hosts()
    leaving = {*barrier.awaited, *(member.host for member in window.departing)}
    return Obstacles(
        refused=refused,
        stopping=[quote_name(host) for host in hosts if host in leaving],
        preparing=[quote_name(host) for host in hosts if host not in leaving],
        checking=[quote_name(member.host) for member in barrier.checking],
        auth_failures=dict(window.auth_failures.most_common()),
        hold_secs=ceil(barrier.hold_secs),
        joined_ranks=window.ledger.world_ranks,
        rank_multiple=window.rounds.rank_multiple,
        fenced=[quote_name(member.host) for member in barrier.fences],
        fence_secs=ceil(barrier.fence_secs),
        idle_mins=window.idle_mins,
        joined_hosts=window.ledger.world_hosts,
        min_nodes=window.torchrun.nodes.min_nodes if window.torchrun.nodes else 0,
    )
