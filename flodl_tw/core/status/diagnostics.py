"""The headline and diagnostics of a run, derived from ``run.json`` so that all clients agree."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass, replace
from itertools import chain, islice
from typing import TYPE_CHECKING, Final, Literal, cast, overload

from flodl_tw.core.close_reasons import describe_link_close
from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.formatting import (
    PHASE_DESCRIPTIONS,
    describe_quarantine,
    format_count,
    format_duration,
    format_ranks,
    mask_numbers,
)
from flodl_tw.core.membership.constraints import CONSTRAINTS_BY_CODE, format_setter_hint
from flodl_tw.core.sanitize import quote_name
from flodl_tw.core.status.conditions import (
    Document,
    find_own_failures,
    get_display_status,
    get_run_status,
    is_aborted,
    is_interrupted,
    is_stopping,
)
from flodl_tw.core.store.key_owners import find_key_owner
from flodl_tw.core.store.keyspace import WARNING_SHARE

if TYPE_CHECKING:
    from flodl_tw.core.status.run_types import (
        CauseView,
        ExitView,
        MemberView,
        ProgressView,
        RefusalView,
        RunView,
        StallView,
        StopView,
        StragglerView,
        WaitView,
    )

MAX_LISTED_HOSTS: Final = 8
MAX_DIAGNOSTICS: Final = 20
LONG_WAIT_SECS: Final = 10
"""Shorter waits in the store are normal and not reported."""


@dataclass(frozen=True, slots=True)
class Diagnostic:
    """A problem (``what``) and its fix (``todo``). ``who`` lists some affected hosts; ``more`` counts the rest."""

    who: Sequence[str]
    what: str
    todo: str
    more: int = 0
    harmless: bool = False
    details: Sequence[str] = ()
    is_headline: bool = False
    """Whether the run's headline states this problem, so that a display need not repeat it."""


def summarize_diagnostics(run: RunView, step_pause_secs: int = 0) -> dict[str, object]:
    """Return the run's status, headline and diagnostics.

    The headline is the first of these that exists: why the run ends or waits, its worst problem, or what it is doing.
    ``step_pause_secs`` is the time since the program's last step, if that is unusually long.
    """
    diagnostics = list(islice(find_diagnostics(run), MAX_DIAGNOSTICS))
    secs = stalled_secs(run)
    status = get_run_status(run, is_stalled=secs is not None, have_steps_paused=step_pause_secs > 0)

    lines = _explain_end_or_wait(run, status)
    if not lines and (worst := _find_obstacle(run)):
        diagnostics = [replace(item, is_headline=item == worst) for item in diagnostics]
        lines = [_format_problem(worst), *worst.details]
    headline, *details = lines or [_describe_activity(run, status, diagnostics, step_pause_secs)]

    return {
        "status": status,
        "display_status": get_display_status(run, status),
        "headline": headline,
        "details": details,
        "troubles": [asdict(item) for item in diagnostics],
        "stalled_secs": secs,
    }


def stalled_secs(run: RunView) -> int | None:
    """Return the seconds for which training has stalled, or None if it has not.

    A stall is a long pause between collectives, or a long wait by at least half of the ranks for one TCPStore key.
    """
    if stall := _get_finding(run, "stall"):
        return int(stall["secs"])

    world_size = run["store"]["world_size"] if run["store"] and run["phase"] == "training" else 0
    if world_size <= 0:
        return None
    return max((wait["seconds"] for wait in _long_waits(run) if 2 * wait["clients"] >= world_size), default=None)


def _explain_end_or_wait(run: RunView, status: str) -> Sequence[str]:
    stop = cast("StopView", run["report"].get("stop"))  # It is read only if the job is stopping.
    grace = f"its ranks were given {stop['grace']:g} s to exit" if is_stopping(run) else ""
    pending = [f"the job is stopping; {grace}"] if grace else []

    is_forwarded = (run["failure_cause"] or {}).get("kind") == FailureKind.INTERRUPTED.value
    if status == "interrupted" and not is_forwarded:
        return ["a signal, such as Ctrl-C, stopped the job", *pending]
    if run["failure_cause"]:
        return [*run["failure_cause"]["lines"], *pending]
    if grace and status != "done":
        return [f"the launcher received {stop['signal']}, and {grace}"]
    return [run["window"]["blocking_on"]] if run["window"]["blocking_on"] else []


def _find_obstacle(run: RunView) -> Diagnostic | None:
    """Return the worst problem that the ranks have now. Refused and quarantined hosts are not part of the world."""
    checks = [] if _is_continuing(run) else [_check_failed_ranks, _check_lost_hosts]
    if run["phase"] != "done":
        checks += [_check_progress, _check_failover, _check_silent_hosts]
        checks += [_check_store_waits, _check_store_usage, _check_backends]
    return next((item for check in checks for item in check(run) if not item.harmless), None)


def _is_continuing(run: RunView) -> bool:
    """Return whether the ranks are training although others have failed or were lost."""
    has_losses = any(member["state"] in ("failed", "lost") for member in run["members"])
    return has_losses and run["on_loss"] == "continue" and run["phase"] == "training"


def _format_problem(item: Diagnostic) -> str:
    hosts = ", ".join(item.who) + (f" and {item.more} more" if item.more else "")
    noun = "host" if len(item.who) == 1 else "hosts"
    return f"{noun} {hosts}: {item.what}" if item.who else item.what


def _describe_activity(run: RunView, status: str, diagnostics: Sequence[Diagnostic], step_pause_secs: int) -> str:
    state = (run.get("coordinator") or {}).get("state")
    if state == "finishing":
        return "all ranks have exited; waiting for the coordinator to exit"
    if run.get("hold"):
        return str(run["hold"])
    if run["phase"] != "training":
        return PHASE_DESCRIPTIONS[run["phase"]]
    if _is_continuing(run):
        return "the run continues without the ranks that failed or were lost"
    if step_pause_secs and not _has_visible_group(run):
        pause = format_duration(step_pause_secs)
        return f"the program has reported no new step for {pause}, and is not monitored for hangs"
    if status == "starting":
        return _describe_startup(run)
    return _describe_training(run, status, has_diagnostics=bool(diagnostics))


def _has_visible_group(run: RunView) -> bool:
    """Return whether the ranks' process groups are monitored, or were until the ranks closed them."""
    progress = run.get("progress")
    return bool(progress and (progress["monitored"] or progress["finished"]))


def _describe_startup(run: RunView) -> str:
    rounds = run["report"]["rounds"]
    progress = run.get("progress")
    has_group = progress and progress["monitored"]
    has_steps = any(each["steps"] for each in rounds)
    if not (has_group or has_steps):
        return "progress is not visible until the program creates a process group or reports its steps"
    scope = " in this round" if has_steps else ""
    return f"no training step{scope} yet; the ranks may be importing, connecting or compiling"


def _describe_training(run: RunView, status: str, *, has_diagnostics: bool) -> str:
    progress = run.get("progress")
    if not (progress and progress["monitored"]):
        if progress and progress["finished"]:
            return "the ranks have closed their process groups; waiting for them to exit"
        if any(each["steps"] for each in run["report"]["rounds"][-1:]):
            return "the program reports steps, but is not monitored for hangs"
        return f"{PHASE_DESCRIPTIONS['training']}; progress is not monitored"

    if status == "paused":
        return "the ranks have issued no collective recently, but no stall is reported"
    if run["round"]:
        return f"the ranks are making progress after {format_count(run['round'], 'restart')}"
    return "the ranks are making progress" + ("" if has_diagnostics else "; no problems detected")


def find_diagnostics(run: RunView) -> Iterator[Diagnostic]:
    """Iterate over the diagnostics, most severe first."""
    parts = (
        _check_failed_ranks,
        _check_lost_hosts,
        _check_progress,
        _check_failover,
        _check_silent_hosts,
        _check_final_failure,
        _check_previous_run,
        _check_refusals,
        _check_auth_failures,
        _check_store_waits,
        _check_store_usage,
        _check_backends,
        _check_quarantine,
        _check_early_exits,
    )
    return chain.from_iterable(part(run) for part in parts)


def _create_diagnostic(hosts: Sequence[str], problem: str, hint: str) -> Diagnostic:
    return Diagnostic(hosts[:MAX_LISTED_HOSTS], problem, hint, max(0, len(hosts) - MAX_LISTED_HOSTS))


def _check_failed_ranks(run: RunView) -> Iterator[Diagnostic]:
    """Report each group of hosts that failed alike. The headline already describes the exit that is the run's cause."""
    cause = run["failure_cause"] or {}
    for exits in _group_failed_exits(run, cause):
        first = next(iter(exits.values()))
        problem = f"a rank {'was' if first['code'] < 0 else 'exited with'} {first['text']}"
        diagnostic = _create_diagnostic(list(exits), problem, "check its agent's output")

        if not any(_is_cause(item, cause) for item in exits.values()):
            yield diagnostic
        elif len(exits) == 1:
            yield replace(diagnostic, is_headline=True)
        else:
            yield replace(diagnostic, what=f"a rank on each host failed as rank {cause['rank']} did")


def _group_failed_exits(run: RunView, cause: CauseView) -> list[dict[str, ExitView]]:
    """Group the hosts whose ranks failed with the same code and, apart from numbers, the same text.

    A group maps each host to one exit: the run's cause if it is on that host, or else the first that failed.
    """
    groups: dict[tuple[int, str], dict[str, ExitView]] = {}
    for member in run["members"]:
        if failed := find_own_failures(run, member):
            shown = next((item for item in failed if _is_cause(item, cause)), failed[0])
            key = shown["code"], mask_numbers(shown["text"])
            groups.setdefault(key, {})[member["host"]] = shown
    return list(groups.values())


def _is_cause(rank_exit: ExitView, cause: CauseView) -> bool:
    """Return whether the run's cause, and therefore its headline, describes this exit."""
    has_same_status = cause.get("exit_code") == rank_exit["code"]
    return rank_exit["rank"] == cause.get("rank") and (has_same_status or bool(cause.get("error")))


def _check_lost_hosts(run: RunView) -> Iterator[Diagnostic]:
    lost_by_link: dict[str, list[MemberView]] = {}
    for member in run["members"]:
        if member["state"] == "lost" and not is_interrupted(run):
            lost_by_link.setdefault(member["link"], []).append(member)

    for link, members in lost_by_link.items():
        ranks = format_ranks(sorted(rank for member in members for rank in member["ranks"]))
        if link == "silent":
            hint = "check the machine and its network"
        else:
            hint = "check whether its agent was stopped or the machine rebooted"
        yield _create_diagnostic(
            [member["host"] for member in members], f"lost with {ranks} ({describe_link_close(link)})", hint
        )


@overload
def _get_finding(run: RunView, key: Literal["stall"]) -> StallView | None: ...
@overload
def _get_finding(run: RunView, key: Literal["straggler"]) -> StragglerView | None: ...
def _get_finding(run: RunView, key: Literal["stall", "straggler"]) -> StallView | StragglerView | None:
    return (run.get("progress") or {}).get(key) if run["phase"] == "training" else None


def _check_progress(run: RunView) -> Iterator[Diagnostic]:
    if stall := _get_finding(run, "stall"):
        progress = cast("ProgressView", run["progress"])  # It contains the stall.
        problem, *details = stall["lines"]
        hint = "unless this pause is expected, inspect it with the All stacks button"
        if not progress["hang_timeout_secs"]:
            hint += "; --hang-timeout ends hangs automatically"
        yield Diagnostic((), problem, hint, details=details)

    if straggler := _get_finding(run, "straggler"):
        yield Diagnostic((), straggler["lines"][0], "check that rank's GPU, data loading and CPU load")


def _check_failover(run: RunView) -> Iterator[Diagnostic]:
    failover = run.get("failover")
    if not failover:
        return
    if failover["record_error"]:
        problem = f"the run record cannot be written ({failover['record_error']}), so no round can start or end"
        yield Diagnostic((), problem, "check the disk of --state-dir")
    if away := failover["away"][:MAX_LISTED_HOSTS]:
        hint = "check the network; the host is lost unless it resumes within --resume-timeout"
        yield Diagnostic(away, "disconnected, and expected to resume", hint, failover["away_count"] - len(away))
    if failover["fenced"]:
        hint = f"wait: the next world can form in {failover['fence_secs_left']} s"
        yield _create_diagnostic(failover["fenced"], "may still have ranks of an earlier round", hint)
    if failover["blocker"]:
        yield Diagnostic((), "this round is not resumable", failover["blocker"], harmless=True)


def _check_silent_hosts(run: RunView) -> Iterator[Diagnostic]:
    """Report the silent hosts, except those that ``_check_failover`` reports as disconnected."""
    away = set((run.get("failover") or {}).get("away", ()))
    silent = [host for host in run.get("silent_hosts", ()) if host not in away]
    spares = {item["host"] for item in run.get("waiting", ())}
    silent_in_world = [host for host in silent if host not in spares]
    silent_spares = [host for host in silent if host in spares]

    hint = "check the machine and its network"
    if silent_in_world:
        yield _create_diagnostic(silent_in_world, "not responding", hint)
    if silent_spares:
        diagnostic = _create_diagnostic(silent_spares, "not responding, but not part of the world", hint)
        yield replace(diagnostic, harmless=True)


def _check_final_failure(run: RunView) -> Iterator[Diagnostic]:
    if run["phase"] != "failed" or run["next_run"] or is_stopping(run):
        return

    if run["job_id"]:
        hint = f"see what happened with flodl-tw report --job {run['job_id']}"
        yield Diagnostic(
            (), "the job has ended and will not restart", hint, harmless=is_interrupted(run) or is_aborted(run)
        )
        return

    hint = (
        "restart the controller and its agents; flodl-tw controller --after-run rearm and join --persist automate this"
    )
    has_losses = any(member["state"] in ("failed", "lost") for member in run["members"])
    if has_losses and run["on_loss"] == "abort" and not (run["restarts"] or run["restarts_left"]):
        hint += "; with --max-restarts, flodl-tw agents recover from such failures"
    is_stopped = is_interrupted(run) or is_aborted(run)
    yield Diagnostic((), "the run has ended and will not restart", hint, harmless=is_stopped)


def _check_previous_run(run: RunView) -> Iterator[Diagnostic]:
    if run["window"]["open"] and run["previous"] and run["previous"][-1]["lines"]:
        reason, *details = run["previous"][-1]["lines"]
        kind = run["previous"][-1]["failure_kind"]
        if kind == FailureKind.NO_HOSTS.value:
            # Empty join windows are normal for an idle controller.
            problem = f"the previous run expired: {reason}"
            yield Diagnostic((), problem, "nothing, unless you expected hosts", harmless=True, details=details)
            return
        if kind == FailureKind.INTERRUPTED.value:
            problem = f"the previous run was interrupted: {reason}"
            yield Diagnostic((), problem, "resume it from its checkpoint, unless it had finished", harmless=True)
            return
        verb = "was" if kind == FailureKind.ABORTED.value else "failed:"
        yield Diagnostic((), f"the previous run {verb} {reason}", "fix this before the world forms", details=details)


def _needs_hosts(run: RunView) -> bool:
    """Return whether the run is waiting for hosts, or failed for lack of them."""
    kind = (run["failure_cause"] or {}).get("kind")
    return bool(run["window"]["open"]) or kind in (FailureKind.JOIN_WINDOW.value, FailureKind.NO_HOSTS.value)


def _check_refusals(run: RunView) -> Iterator[Diagnostic]:
    """Report by code the hosts that are kept out. Once the world has formed, this is harmless and omits members."""
    # The names must match a refusal's host, which is sanitized like this and has no quotes.
    joined = {quote_name(member["host"])[1:-1] for member in run["members"]}
    needs_hosts = _needs_hosts(run)
    refused_by_code: dict[str, list[RefusalView]] = {}
    for item in run["refusals"]:
        if item["is_current"] and (needs_hosts or item["host"] not in joined):
            refused_by_code.setdefault(item["code"], []).append(item)

    for code, refused in refused_by_code.items():
        problem = f"refused ({code}): {refused[0]['problem']}"
        diagnostic = _create_diagnostic([item["host"] for item in refused], problem, _format_hint(run, refused))
        yield replace(diagnostic, harmless=not needs_hosts)


def _format_hint(run: RunView, refused: Sequence[RefusalView]) -> str:
    """Return one hint for hosts that were refused with the same code."""
    first = refused[0]
    constraint = CONSTRAINTS_BY_CODE.get(first["code"])
    if constraint is None:
        return str(first["hint"])

    hint = constraint.hint.format(
        host=first["host"] if len(refused) == 1 else "each of them", expected=first["expected"]
    )
    expectation = next(item for item in run["facts"] if item["fact"] == constraint.name)
    was_set_by_member = expectation["set_by_host"] and expectation["expected"] == first["expected"]
    if not was_set_by_member or expectation["stated"] > len(refused):
        return hint

    # The members are not a majority, so they may be the misconfigured ones.
    if expectation["stated"] == 1:
        return hint + format_setter_hint(cast("str", expectation["set_by"]))
    return f"{hint}; if the {expectation['stated']} joined hosts have the wrong value, stop their agents and reconnect"


def _check_auth_failures(run: RunView) -> Iterator[Diagnostic]:
    if not _needs_hosts(run):
        return
    hint = (
        "pass a copy of the controller's token file to --token-file on the missing hosts; the log has their addresses"
    )
    if problems := run["window"]["auth_problems"]:
        yield Diagnostic((), f"connections had {' or '.join(problems)}", hint)


def _check_store_waits(run: RunView) -> Iterator[Diagnostic]:
    for wait in _long_waits(run):
        diagnostic = _describe_wait(run, wait)
        yield replace(diagnostic, todo=f"{diagnostic.todo}; killing it {_describe_kill_effect(run)}")


def _check_store_usage(run: RunView) -> Iterator[Diagnostic]:
    store: Document = run["store"] or {}
    for unit, extra in (("keys", "queue_items"), ("bytes", "held_bytes")):
        limit = store.get(f"max_{unit}")
        if not limit:
            continue
        used = store[unit] + store[extra]
        if used > WARNING_SHARE * limit:
            problem = f"the store is nearly full, with {used} of {limit} {unit}"
            yield Diagnostic((), problem, f"delete unused keys or raise --store-max-{unit} where the controller runs")


def _long_waits(run: RunView) -> list[WaitView]:
    if not run["store"]:
        return []
    return [wait for wait in run["store"]["waiting"] if wait["seconds"] >= LONG_WAIT_SECS]


def _describe_kill_effect(run: RunView) -> str:
    if run["on_loss"] == "continue":
        return "does not stop other ranks"
    if run["on_loss"] == "restart":
        left = run["restarts_left"]
        return "triggers a restart" + ("" if left is None else f" ({left} left)")
    return "ends the run" + ("" if run["no_round"] else "; use the dashboard's Restart button for a new round")


def _describe_wait(run: RunView, wait: WaitView) -> Diagnostic:
    waits = f"{format_count(wait['clients'], 'rank')} {'waits' if wait['clients'] == 1 else 'wait'}"
    late = find_key_owner(wait["key"])
    if late is None:
        problem = f"{waits} in the store for {wait['key']}, {wait['seconds']} s so far"
        return Diagnostic((), problem, "a rank is lagging: compare the ranks' output")

    hosts = tuple(member["host"] for member in run["members"] if late.group is None and late.rank in member["ranks"])
    problem = f"{waits} for {late.text}, {wait['seconds']} s so far"
    hint = f"check {late.text}: it has not reached init_process_group or the pending collective"
    return Diagnostic(hosts[:1], problem, hint)


def _check_backends(run: RunView) -> Iterator[Diagnostic]:
    for name, channel in run["channels"].items():
        unreachable = "; ".join(channel["unreachable"])
        if unreachable and len(channel["unreachable"]) == channel["backends"]:
            problem = f"the {name} channel resets connections because no backend is reachable ({unreachable})"
            yield Diagnostic((), problem, f"start one, or correct --{name}")
        elif unreachable:
            problem = f"the {name} channel has an unreachable backend ({unreachable})"
            yield Diagnostic((), problem, f"start it, or correct --{name}", harmless=True)


def _check_quarantine(run: RunView) -> Iterator[Diagnostic]:
    for entry in run.get("quarantine", ()):
        hint = "repair it, then release it with flodl-tw include"
        problem = f"quarantined: {describe_quarantine(entry['reason'], entry.get('round'))}"
        yield Diagnostic((entry["host"],), problem, hint, harmless=entry["by_operator"])


def _check_early_exits(run: RunView) -> Iterator[Diagnostic]:
    """Report ranks that exited with 0 while others train, which is normal near the end of a run."""
    if run["phase"] == "failed" or not any(member["state"] == "training" for member in run["members"]):
        return

    exited: dict[str, list[int]] = {}
    for member in run["members"]:
        if ranks := [item["rank"] for item in member["exits"] if not item["code"]]:
            exited[member["host"]] = ranks

    if exited:
        all_ranks = sorted(chain.from_iterable(exited.values()))
        problem = f"{format_ranks(all_ranks)} exited while others are still training"
        hint = "if the other ranks are not about to finish, check why these exited"
        yield replace(_create_diagnostic(list(exited), problem, hint), harmless=True)
