"""A one-sentence explanation of what the join window is waiting for, with a hint."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from flodl_tw.core.formatting import format_count, format_duration
from flodl_tw.core.membership.window_policy import StartMode, WindowSettings, WindowStatus, countdown
from flodl_tw.core.run.round import Hold

MAX_LISTED_HOSTS: Final = 4


@dataclass(frozen=True, slots=True)
class Obstacles:
    """Possible reasons why no world has formed yet, such as refused hosts. Host names are sanitized."""

    stopping: Sequence[str] = ()
    refused: Mapping[str, Sequence[str]] = field(default_factory=dict)
    auth_failures: Mapping[str, int] = field(default_factory=dict)
    idle_mins: int = 0
    hold_secs: int = 0
    checking: Sequence[str] = ()
    joined_ranks: int = 0
    """Includes the ranks that ``rank_multiple`` leaves out of the world."""
    rank_multiple: int = 1
    fenced: Sequence[str] = ()
    """The stopping hosts that have disconnected. Their ranks may run for ``fence_secs``."""
    fence_secs: int = 0
    interrupted: Sequence[str] = ()
    """The hosts that left the last round after Ctrl-C, and have not returned."""


class WaitReason(NamedTuple):
    """A sentence split around its countdown, so that the dashboard can update the number.

    If there is a countdown, ``after`` starts with its unit, because clients of ``run.json`` join the three parts.
    """

    before: str
    secs: int | None = None
    after: str = ""

    def __str__(self) -> str:
        if self.secs is None:
            return self.before + self.after
        return self.before + format_duration(self.secs) + self.after.removeprefix(" s")


def explain_wait(
    settings: WindowSettings, now: WindowStatus, obstacles: Obstacles, *, is_idle: bool = False, is_job: bool = False
) -> WaitReason:
    """Explain the wait. With ``is_idle``, the timeouts will start again when a host joins."""
    parts = []
    if obstacles.fence_secs:
        status = f"the ranks on {_format_hosts(obstacles.fenced)} may still be running"
        reason = WaitReason(f"{status}; the next world waits up to ", obstacles.fence_secs, " s")
    elif obstacles.stopping:
        reason = WaitReason(f"waiting for {_format_hosts(obstacles.stopping)} to stop the previous round's ranks")
    elif obstacles.checking:
        reason = WaitReason(f"waiting for {_format_hosts(obstacles.checking)} to pass the health check")
    elif obstacles.hold_secs:
        reason = WaitReason("waiting ", obstacles.hold_secs, " s before the next round")
    elif obstacles.interrupted and now.joined_ranks < settings.min_rank_start:
        status = f"Ctrl-C stopped {_format_hosts(obstacles.interrupted)}"
        hint = "run the command there again, or end the job with flodl-tw abort"
        reason = WaitReason(f"{status}: {hint}; ", countdown(settings.cap_secs, now.elapsed) or 0, " s left")
    elif now.joined_ranks < min(settings.min_rank_start, obstacles.joined_ranks):
        status = (
            f"with {format_count(obstacles.joined_ranks, 'rank')}, no world can reach the quorum "
            f"and satisfy --rank-multiple {obstacles.rank_multiple}"
        )
        reason = WaitReason(f"{status}: add more hosts, ", countdown(settings.cap_secs, now.elapsed) or 0, " s left")
    elif now.joined_ranks < settings.min_rank_start:
        reason = _describe_missing_quorum(settings, now, is_idle=is_idle, is_job=is_job)
        has_refusals = obstacles.refused or obstacles.auth_failures
        if now.joined_ranks and obstacles.idle_mins and not has_refusals:
            parts.append(f"no host was refused, and none has joined for {obstacles.idle_mins} min")
    else:
        reason = _describe_quorum(settings, now)
    parts += [f"{_format_hosts(hosts)} refused: {code}" for code, hosts in obstacles.refused.items()]
    if obstacles.auth_failures:
        counts = ", ".join(
            f"{format_count(count, 'connection')} had {problem}" for problem, count in obstacles.auth_failures.items()
        )
        parts.append(f"{counts}: check --token-file on the missing hosts")
    return reason._replace(after="; ".join((reason.after, *parts)))


def explain_holds(holds: Collection[Hold]) -> str | None:
    """Return what the assignments of a formed world are waiting for, if anything."""
    return "waiting for " + " and ".join(hold.value for hold in Hold if hold in holds) if holds else None


def _describe_missing_quorum(settings: WindowSettings, now: WindowStatus, *, is_idle: bool, is_job: bool) -> WaitReason:
    left = countdown(settings.cap_secs, now.elapsed) or 0
    quorum = settings.min_rank_start
    if not now.joined_ranks:
        status = f"no host has joined, and the quorum is {format_count(quorum, 'rank')}"
        if not is_job:
            status += ": run flodl-tw join on each host"
        return WaitReason(status) if is_idle else WaitReason(f"{status}, ", left, " s left")
    missing = format_count(quorum - now.joined_ranks, "rank")
    return WaitReason(f"{missing} short of quorum {quorum}: add more hosts, ", left, " s left")


def _describe_quorum(settings: WindowSettings, now: WindowStatus) -> WaitReason:
    mode = settings.start_mode
    target = settings.target_ranks
    met = f"quorum reached with {format_count(now.joined_ranks, 'rank')}"
    if mode is StartMode.MANUAL:
        left = countdown(settings.cap_secs, now.elapsed) or 0
        return WaitReason(f"{met}: start the run (flodl-tw start), ", left, " s left")
    conditions = [" s"]
    if target is not None and target > now.joined_ranks:
        conditions.append(f"or with {format_count(target - now.joined_ranks, 'more rank')}")
    if mode is StartMode.HYBRID:
        conditions.append("or when you start it (flodl-tw start)")
    return WaitReason(
        f"{met}: the world forms in ", countdown(settings.window_secs, now.elapsed) or 0, ", ".join(conditions)
    )


def _format_hosts(names: Sequence[str]) -> str:
    """Format as ``host 'a'``, ``hosts 'a' and 'b'`` or ``hosts 'a', 'b', 'c', 'd' and 9 more``."""
    if len(names) == 1:
        return f"host {names[0]}"
    last = names[-1] if len(names) <= MAX_LISTED_HOSTS else f"{len(names) - MAX_LISTED_HOSTS} more"
    listed = names[:-1] if len(names) <= MAX_LISTED_HOSTS else names[:MAX_LISTED_HOSTS]
    return f"hosts {', '.join(listed)} and {last}"
