"""Rendering and caching of ``run.json``, the full status of the run."""

from __future__ import annotations

import math
import os
from dataclasses import asdict
from itertools import islice
from typing import TYPE_CHECKING, Final, cast

from twisted.internet.defer import Deferred, succeed

from flodl_tw.controller.controller import Controller
from flodl_tw.core.json_fields import encode_json
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.run.run import Run
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.status import run_json
from flodl_tw.core.status.cause_lines import list_cause_lines
from flodl_tw.core.status.conditions import list_host_statuses
from flodl_tw.core.status.diagnostics import summarize_diagnostics
from flodl_tw.core.status.progress_json import progress_view
from flodl_tw.core.status.report import INTERRUPTED
from flodl_tw.core.version import VERSION
from flodl_tw.forwarding.factory import ForwardFactory
from flodl_tw.mux.factory import MuxFactory
from flodl_tw.util.one_shot import OneShot
from flodl_tw.util.timers import PendingCall, after

if TYPE_CHECKING:
    from flodl_tw.core.status.run_types import DiagnosedRunView, RunView

MAX_LISTED_HOSTS: Final = 2000
WAIT_STEP_SECS: Final = 5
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
    """Renders ``run.json`` and caches it for up to a second, or until its ETag changes."""

    def __init__(self, controller: Controller, mux: MuxFactory, job_id: str | None = None) -> None:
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
        stop = "-stopping" if self._controller.reporter.report.is_stopping else ""
        steps = self._controller.reporter.report.steps
        step = "" if steps is None else f"-{hash(steps):x}-{self._measure_step_pause() // WAIT_STEP_SECS}"
        return "-".join(map(str, parts)) + failover + stop + step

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
        roster = list(islice(run.ledger.roster(), MAX_LISTED_HOSTS))
        self._hosts = {member: cached.get(member) or encode_json(run_json.host_view(member)) for member, _ in roster}
        views = {member.host: _live_view(run, member, ranks, self._get_exits(member)) for member, ranks in roster}
        head = self._head()
        hosts = {
            "members": [
                {"host": member.host, "joined_at_secs": round(member.joined_at, 3), **views[member.host]}
                for member, _ in roster
            ]
        }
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

    def _head(self) -> dict[str, object]:
        """Return every field of ``run.json`` except the list of hosts."""
        controller = self._controller
        run = self._controller.run
        ledger = run.ledger
        now = controller.clock.seconds()
        return {
            "seq": controller.journal.seq,
            "version": VERSION,
            **self._summarize(),
            "job_id": self._job_id,
            "report": controller.report_view(),
            "on_loss": run.failure_action,
            "no_round": run.restart_blocker(),
            "stopping": _stopping_view(run),
            "next_run": run.rearms,
            "began_at": round(controller.started_at, 3),
            "now": round(controller.journal.wall_clock(), 3),
            "phases": controller.timeline.phases(now),
            "window": run_json.window_view(
                run.window,
                is_open=run.is_open,
                credentialed=controller.credentialed,
                is_idle=run.is_idle,
                interrupted=controller.reporter.interrupted_hosts,
            ),
            "joined_ranks": ledger.world_ranks,
            "joined_hosts": ledger.joined_hosts - len(ledger.spares),
            "curve": controller.timeline.curve(),
            "more_members": max(0, ledger.joined_hosts - MAX_LISTED_HOSTS),
            "facts": run_json.constraints_view(ledger),
            "refusals": run_json.refusals_view(run.window),
            "connections": self._connections(),
            "channels": self._channels(),
            "coordinator": _coordinator_view(run),
            "store": None if run.store is None else run.store.view(),
            "progress": progress_view(run),
            "failover": controller.sessions and controller.sessions.view(run),
            "outage_timeout_secs": run.settings.outage_secs,
            "limits": asdict(self._mux.limits),
            "previous": [
                {**view, "lines": list_cause_lines(end.cause) if end.cause else []}
                for view, end in zip(controller.previous_runs(), controller.results, strict=True)
            ],
        }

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
