"""A one-sentence explanation of what the join window is waiting for, with a hint."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from flodl_tw.core.formatting import format_count, format_duration, format_fraction
from flodl_tw.core.membership.window_policy import StartMode, WindowSettings, WindowStatus, countdown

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
    preparing: Sequence[str] = ()
    """The hosts that stay for the next round, and are not ready yet. Their old ranks may have exited."""
    joined_hosts: int = 0
    min_nodes: int = 0
    """The minimum of ``--nnodes``, if that sets the quorum."""
    missing: Sequence[str] = ()
    """The listed hosts that have not joined, or those that the previous round has lost."""
    node_list: str = ""
    """Slurm's description of the job's nodes."""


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
    reason = _describe_barrier(obstacles)
    if reason is None:
        if now.joined_ranks < settings.min_rank_start:
            reason = _describe_missing_quorum(settings, now, obstacles, is_idle=is_idle, is_job=is_job)
        else:
            reason = _describe_quorum(settings, now, obstacles)

    return reason._replace(after="; ".join((reason.after, *_list_refusals(obstacles))))


def describe_closing(
    *, ranks: int, quorum: int, target: int | None, secs_left: int | None, is_manual: bool, is_idle: bool
) -> WaitReason:
    """Say when an open join window closes, with a countdown only if ``--join-timeout`` can close it."""
    if is_manual:
        return WaitReason("open until the operator starts the run")
    if target is not None and ranks >= target:
        return WaitReason("closes as soon as the hosts are ready")
    if target == quorum:
        return WaitReason("closes as soon as quorum is met")
    if is_idle:
        return WaitReason("its countdown starts when the first host joins")
    if secs_left is None:
        return WaitReason("overdue: the world forms as soon as quorum is met")
    condition = "with quorum already met" if ranks >= quorum else "if quorum is met by then"
    return WaitReason("closes in ", secs_left, f" s, {condition}")


def _describe_barrier(obstacles: Obstacles) -> WaitReason | None:
    """Return what delays the next world however many ranks have joined, if anything."""
    if obstacles.fence_secs:
        status = f"the ranks on {_format_hosts(obstacles.fenced)} may still be running"
        return WaitReason(f"{status}; the next world waits up to ", obstacles.fence_secs, " s")
    if obstacles.stopping:
        return WaitReason(f"waiting for {_format_hosts(obstacles.stopping)} to stop the previous round's ranks")
    if obstacles.preparing:
        hosts = _format_hosts(obstacles.preparing)
        return WaitReason(f"waiting for {hosts} to finish the previous round and prepare for the next")
    if obstacles.checking:
        return WaitReason(f"waiting for {_format_hosts(obstacles.checking)} to pass the health check")
    if obstacles.hold_secs:
        return WaitReason("waiting ", obstacles.hold_secs, " s before the next round")
    return None


def _describe_missing_quorum(
    settings: WindowSettings, now: WindowStatus, obstacles: Obstacles, *, is_idle: bool, is_job: bool
) -> WaitReason:
    """Say why ranks are missing: Ctrl-C stopped them, --rank-multiple leaves them out, or none or too few joined."""
    left = countdown(settings.cap_secs, now.elapsed) or 0
    quorum = settings.min_rank_start

    if obstacles.interrupted:
        status = f"Ctrl-C stopped {_format_hosts(obstacles.interrupted)}"
        hint = "run the command there again, or end the job with flodl-tw abort"
        return WaitReason(f"{status}: {hint}; ", left, " s left")

    has_unusable_ranks = now.joined_ranks < obstacles.joined_ranks
    if has_unusable_ranks:
        status = (
            f"with {format_count(obstacles.joined_ranks, 'rank')}, no world can reach the quorum "
            f"and satisfy --rank-multiple {obstacles.rank_multiple}"
        )
        return WaitReason(f"{status}: add more hosts, ", left, " s left")

    if not now.joined_ranks:
        status = f"no host has joined{_name_missing(obstacles)}, and the quorum is {format_count(quorum, 'rank')}"
        if not is_job:
            status += ": run flodl-tw join on each host"
        return WaitReason(status) if is_idle else WaitReason(f"{status}, ", left, " s left")

    after = " s left"
    has_refusals = obstacles.refused or obstacles.auth_failures
    if obstacles.idle_mins and not has_refusals:
        after += f"; no host was refused, and none has joined for {obstacles.idle_mins} min"

    if obstacles.joined_hosts < obstacles.min_nodes:
        missing = format_fraction(obstacles.min_nodes - obstacles.joined_hosts, obstacles.min_nodes, "node")
        return WaitReason(f"waiting for {missing}{_name_missing(obstacles)}, ", left, after)
    missing = format_count(quorum - now.joined_ranks, "rank")
    return WaitReason(f"{missing} short of quorum {quorum}{_name_missing(obstacles)}: add more hosts, ", left, after)


def _name_missing(obstacles: Obstacles) -> str:
    """Return a parenthesis with what is known of the hosts that the world lacks, if anything."""
    if obstacles.missing:
        return f" ({_format_hosts(obstacles.missing)} {'is' if len(obstacles.missing) == 1 else 'are'} missing)"
    return f" (Slurm's node list is {obstacles.node_list})" if obstacles.node_list else ""


def _describe_quorum(settings: WindowSettings, now: WindowStatus, obstacles: Obstacles) -> WaitReason:
    mode = settings.start_mode
    target = settings.target_ranks
    met = f"quorum reached with {format_count(now.joined_ranks, 'rank')}{_name_missing(obstacles)}"
    if mode is StartMode.MANUAL:
        left = countdown(settings.cap_secs, now.elapsed) or 0
        return WaitReason(f"{met}: start the run (flodl-tw start), ", left, " s left")

    left = countdown(settings.window_secs, now.elapsed) or 0
    after = " s"
    if target is not None and target > now.joined_ranks:
        after += f", or with {format_count(target - now.joined_ranks, 'more rank')}"
    if mode is StartMode.HYBRID:
        after += ", or when you start it (flodl-tw start)"
    return WaitReason(f"{met}: the world forms in ", left, after)


def _list_refusals(obstacles: Obstacles) -> list[str]:
    """Return a phrase for each refusal code, and one for all connections that failed to authenticate."""
    phrases = [f"{_format_hosts(hosts)} refused: {code}" for code, hosts in obstacles.refused.items()]
    if obstacles.auth_failures:
        counts = ", ".join(
            f"{format_count(count, 'connection')} had {problem}" for problem, count in obstacles.auth_failures.items()
        )
        phrases.append(f"{counts}: check --token-file on the missing hosts")
    return phrases


def _format_hosts(names: Sequence[str]) -> str:
    """Format as ``host 'a'``, ``hosts 'a' and 'b'`` or ``hosts 'a', 'b', 'c', 'd' and 9 more``."""
    if len(names) == 1:
        return f"host {names[0]}"
    if len(names) <= MAX_LISTED_HOSTS:
        return f"hosts {', '.join(names[:-1])} and {names[-1]}"
    return f"hosts {', '.join(names[:MAX_LISTED_HOSTS])} and {len(names) - MAX_LISTED_HOSTS} more"
