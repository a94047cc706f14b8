"""Rendering and caching of ``run.json``, the full status of the run."""

from __future__ import annotations

import math
import os
from collections.abc import Callable
from dataclasses import asdict
from itertools import islice
from typing import TYPE_CHECKING, Final, cast

from twisted.internet.defer import Deferred, succeed

from flodl_tw.controller.controller import Controller
from flodl_tw.core.commands import PROXY_ENDPOINT, format_join_commands
from flodl_tw.core.formatting import ACTIVITY_NAMES, HOST_STATE_NAMES
from flodl_tw.core.json_fields import encode_json
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.run import Run
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.status import run_json
from flodl_tw.core.status.cause_lines import list_cause_lines
from flodl_tw.core.status.conditions import list_host_statuses
from flodl_tw.core.status.diagnostics import summarize_diagnostics
from flodl_tw.core.status.progress_json import progress_view
from flodl_tw.core.status.report import DONE, INTERRUPTED
from flodl_tw.core.status.report_text import RESULT_NAMES
from flodl_tw.core.status.window_json import refusals_view, window_view
from flodl_tw.core.version import VERSION
from flodl_tw.forwarding.factory import ForwardFactory
from flodl_tw.mux.factory import MuxFactory
from flodl_tw.util.one_shot import OneShot
from flodl_tw.util.timers import PendingCall, after
from flodl_tw.web.host_requirements import find_host_requirements

if TYPE_CHECKING:
    from flodl_tw.core.status.run_types import DiagnosedRunView, RunView

MAX_LISTED_HOSTS: Final = 2000
WAIT_STEP_SECS: Final = 5
DISPLAY_NAMES: Final = {DONE: RESULT_NAMES[DONE], **ACTIVITY_NAMES, **HOST_STATE_NAMES}
COOLDOWN_FACTOR: Final = 8
"""The pause after a render is this multiple of its duration, up to 1 s. It leaves the reactor time to serve hosts."""


def build_result_view(controller: Controller, job_id: str | None) -> dict[str, object]:
    """Return the part of ``run.json`` that ``wait`` needs. It is open to anyone, so it has no cause of a failure."""
    run = controller.run
    return {
        "run_id": run.run_id,
        "job_id": job_id,
        "phase": run.phase.value,
        "failover": controller.sessions and {"resume_timeout_secs": controller.sessions.lease_secs},
        "outage_timeout_secs": run.settings.outage_secs,
        "previous": [{"run_id": end.run_id, "phase": end.phase.value} for end in controller.results],
    }


class RunJson:
    """Renders ``run.json`` and caches it for up to a second, or until its ETag changes.

    ``join_endpoint`` returns the address that hosts connect to.
    """

    def __init__(
        self,
        controller: Controller,
        mux: MuxFactory,
        job_id: str | None = None,
        join_endpoint: Callable[[], str | None] = lambda: None,
    ) -> None:
        self._join_endpoint = join_endpoint
        self._job_id = job_id
        self._controller = controller
        self._mux = mux
        self._cache_key: tuple[str, int] = ("", 0)
        self._body = b""
        self._hosts: dict[Member, str] = {}
        """The JSON of each host's immutable fields."""
        self._exits: dict[Member, list[dict[str, object]]] = {}
        """The exits of each host that has no running ranks left in the round ``_exits_key``."""
        self._exits_key = ("", 0)
        self._next_render_at = 0.0
        self._waiters: OneShot[None] | None = None
        self._timer: PendingCall | None = None
        mux.at_close(self._wake)

    @property
    def etag(self) -> str:
        """The ETag of ``run.json``. Timestamps, byte counts and writes to the PyTorch store do not change it.

        It does change periodically while ranks train or wait for a store key, and while the join window is idle.
        """
        run = self._controller.run
        current_round = run.round
        reported = 0
        progress = 0
        if current_round is not None:
            reported = current_round.exits.count + len(current_round.exits.errors) + len(current_round.restartable)
            progress = math.ceil(current_round.progress.elapsed_secs / WAIT_STEP_SECS)
        # Repeated refusals and dropped connections do not always produce events.
        rejected = sum(self._mux.close_counts.values()) + run.window.refused_hosts.count
        unreachable = sum(len(channel.backends.unreachable()) for channel in self._forwarded())
        waits = [] if run.store is None else run.store.keys.list_awaited(1)
        wait_steps = int(waits[0].seconds) // WAIT_STEP_SECS + 1 if waits else 0
        idle = run.window.idle_mins if run.is_open else 0
        seq = self._controller.journal.seq
        links = len(run.links)
        sessions = self._controller.sessions
        failover = f"-{len(sessions.awaited)}-{bool(sessions.save_error)}" if sessions else ""
        activity = "" if current_round is None else self._controller.build_report().activity
        parts = (run.run_id, seq, links, reported, rejected, unreachable, wait_steps, idle, progress, activity)
        overdue = "-overdue" if run.is_open and run.window.countdowns()[0] is None else ""
        stop = "-stopping" if self._controller.reporter.report.is_stopping else ""
        steps = self._controller.reporter.report.steps
        step = "" if steps is None else f"-{hash(steps):x}-{self._measure_step_pause() // WAIT_STEP_SECS}"
        return "-".join(map(str, parts)) + overdue + failover + stop + step

    def body(self) -> bytes:
        started = self._controller.clock.seconds()
        key = self.etag, int(started)
        if self._cache_key != key:
            self._body = self._render().encode()
            self._cache_key = key
            now = self._controller.clock.seconds()
            self._next_render_at = now + min(1.0, COOLDOWN_FACTOR * (now - started))
        return self._body

    def when_render_allowed(self) -> Deferred[None]:
        """Fire when the minimum interval between renders has passed, or immediately if the cache is valid.

        A finished run is rendered at once: that delays no host, and the controller may be about to exit.
        """
        clock = self._controller.clock
        now = clock.seconds()
        if now >= self._next_render_at or self._cache_key == (self.etag, int(now)) or self._controller.run.is_over:
            return succeed(None)
        if self._waiters is None:
            self._waiters = OneShot()
            self._timer = after(clock, self._next_render_at - now, self._wake)
        return self._waiters.wait()

    def _wake(self) -> None:
        if self._waiters is not None and self._timer is not None:
            self._timer.cancel()
            waiters, self._waiters = self._waiters, None
            waiters.fire(None)

    def _render(self) -> str:
        run = self._controller.run
        cached = self._hosts
        last_world = run_json.find_last_world(run, self._controller.reporter.report)
        roster = list(islice(last_world.members.items() if last_world else run.ledger.roster(), MAX_LISTED_HOSTS))
        self._hosts = {member: cached.get(member) or encode_json(run_json.host_view(member)) for member, _ in roster}
        if last_world is None:
            views = {member.host: _live_view(run, member, ranks, self._get_exits(member)) for member, ranks in roster}
        else:
            views = {member.host: _leaving_view(run, member, last_world) for member, _ in roster}

        head = self._head(last_world)
        hosts = {"members": [{"host": host, **view} for host, view in views.items()]}
        head |= summarize_diagnostics(cast("RunView", head | hosts), self._measure_step_pause())
        is_stalled = head["stalled_secs"] is not None
        head["steps"] = run_json.steps_view(self._controller.reporter.report, is_stalled=is_stalled)
        statuses = list_host_statuses(cast("DiagnosedRunView", head | hosts))
        for view, status in zip(views.values(), statuses, strict=True):
            view["status"] = status
        parts = zip(self._hosts.values(), views.values(), strict=True)
        members = (f"{static[:-1]},{encode_json(view)[1:]}" for static, view in parts)
        return f'{encode_json(head)[:-1]},"members":[{",".join(members)}]}}'

    def _measure_step_pause(self) -> int:
        return self._controller.reporter.measure_step_pause(self._controller.clock.seconds())

    def _get_exits(self, member: Member) -> list[dict[str, object]]:
        run = self._controller.run
        if self._exits_key != (key := (run.run_id, run.rounds.number)):
            self._exits = {}
            self._exits_key = key
        if run.round is None or member in run.round.exits.running_members:
            return run_json.exits_view(member, run.round)
        if member not in self._exits:
            self._exits[member] = run_json.exits_view(member, run.round)
        return self._exits[member]

    def _head(self, last_world: Round | None) -> dict[str, object]:
        """Return every field of ``run.json`` except the list of hosts."""
        controller = self._controller
        run = self._controller.run
        now = controller.clock.seconds()
        shown_round = run.round or last_world
        return {
            "seq": controller.journal.seq,
            "version": VERSION,
            **self._summarize(),
            "job_id": self._job_id,
            "display_names": DISPLAY_NAMES,
            "report": controller.report_view(),
            "on_loss": run.failure_action,
            "no_round": run.restart_blocker(),
            "stopping": _stopping_view(run),
            "next_run": run.rearms,
            "began_at": round(controller.started_at, 3),
            "now": round(controller.journal.wall_clock(), 3),
            "phases": controller.timeline.phases(now),
            "window": window_view(
                run,
                credentialed=controller.credentialed,
                interrupted=controller.reporter.interrupted_hosts,
                is_stopping=controller.reporter.report.is_stopping,
            ),
            "join_commands": self._list_join_commands(),
            **_count_members(run, last_world),
            "curve": controller.timeline.curve(),
            "facts": run_json.constraints_view(run.ledger),
            "refusals": refusals_view(run.window),
            "connections": self._connections(),
            "channels": self._channels(),
            "coordinator": _coordinator_view(run),
            "store": None if run.store is None else run.store.view(),
            "progress": shown_round and progress_view(run, shown_round),
            "failover": controller.sessions and controller.sessions.view(run),
            "outage_timeout_secs": run.settings.outage_secs,
            "limits": asdict(self._mux.limits),
            "last_run": controller.last_result and run_json.last_run_view(controller.last_result),
            "previous": [
                {**view, "lines": list_cause_lines(end.cause) if end.cause else []}
                for view, end in zip(controller.previous_runs(), controller.results, strict=True)
            ],
        }

    def _list_join_commands(self) -> tuple[str, ...]:
        if self._job_id or not self._controller.run.is_open:
            return ()
        # The client may use an address that hosts cannot reach, such as loopback or a tunnel.
        endpoint = self._join_endpoint() or PROXY_ENDPOINT
        return format_join_commands(endpoint, find_host_requirements(self._controller, self._mux))

    def _summarize(self) -> dict[str, object]:
        run = self._controller.run
        rounds = self._controller.reporter.report.rounds
        summary = run_json.run_summary(run, {entry.round: entry.late_faults for entry in rounds})
        if run.round is None and rounds and rounds[-1].result == INTERRUPTED:
            return run_json.omit_last_restart(summary)
        return summary

    def _connections(self) -> dict[str, object]:
        mux = self._mux
        return {
            "open": len(mux),
            "pending": len(mux.pending),
            "ended": {reason.value: count for reason, count in mux.close_counts.items()},
            "strangers": dict(mux.foreign_protocols),
            "strangers_from": list(mux.foreign_peers),
        }

    def _forwarded(self) -> list[ForwardFactory]:
        return [route for route in self._mux.routes.values() if isinstance(route, ForwardFactory)]

    def _channels(self) -> dict[str, object]:
        return {
            channel.name: {
                "open": channel.open_count,
                "bytes_up": channel.bytes_up,
                "bytes_down": channel.bytes_down,
                "backends": channel.backends.count,
                "unreachable": channel.backends.unreachable(),
            }
            for channel in self._forwarded()
        }


def _count_members(run: Run, last_world: Round | None) -> dict[str, int]:
    if last_world is None:
        ranks = run.ledger.world_ranks
        hosts = run.ledger.joined_hosts - len(run.ledger.spares)
        members = run.ledger.joined_hosts
    else:
        ranks = last_world.world.world_size
        hosts = members = len(last_world.members)
    return {"joined_ranks": ranks, "joined_hosts": hosts, "more_members": max(0, members - MAX_LISTED_HOSTS)}


def _stopping_view(run: Run) -> dict[str, object] | None:
    hosts = run.grace.list_stopping_hosts()
    if not hosts:
        return None
    delay = run.grace.describe_delay()
    return {"hosts": len(hosts), "delay": delay and delay.as_json()}


def _coordinator_view(run: Run) -> dict[str, object] | None:
    settings = run.settings.coordinator
    if settings is None:
        return None
    # The arguments are omitted: the dashboard's link gives access to this document, and they may be private.
    return {"program": make_printable(os.path.basename(settings.argv[0])), **run.coordinator.as_json()}


def _live_view(run: Run, member: Member, ranks: range, exits: list[dict[str, object]]) -> dict[str, object]:
    current_round = run.round
    link = run.links.get(member)
    reason = None if current_round is None else current_round.close_reasons.get(member)
    rtt = None if link is None else link.rtt_ms()
    closed_state = "closed" if reason is None else reason.value
    return {
        "ranks": list(ranks),
        "state": run_json.get_host_state(member, run.window, current_round),
        "link": "open" if link is not None else closed_state,
        "rtt_ms": None if rtt is None else round(rtt, 3),
        "exits": exits,
    }


def _leaving_view(run: Run, member: Member, last_world: Round) -> dict[str, object]:
    """Return a host of the last world. However its ranks have ended, it has not failed."""
    view = _live_view(run, member, last_world.members[member], run_json.exits_view(member, last_world))
    return view | {"state": "getting-ready" if member in run.links else "aborted"}
