"""Tracks host sessions across runs, and delays a new world while a host may still be running old ranks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from math import ceil
from typing import Final

from flodl_tw.core.failover.record import Record, SessionState
from flodl_tw.core.failover.session import HostSession, SessionConnection
from flodl_tw.core.failover.snapshot import restore_round
from flodl_tw.core.formatting import format_duration, format_timeout
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.run import events
from flodl_tw.core.run.restart_policy import format_hosts
from flodl_tw.core.run.round import Hold, Round
from flodl_tw.core.run.run import Run
from flodl_tw.core.wire.negotiation import PROTOCOL
from flodl_tw.core.wire.resume import derive_resume_key

SWEEP_SECS: Final = 0.5
STALL_SECS: Final = 3.0
"""A longer gap between sweeps means that the controller itself was stalled."""
MAX_LISTED_HOSTS: Final = 64


@dataclass(eq=False)
class SessionRegistry:
    """Creates, restores and expires the sessions that let hosts reconnect without leaving the run.

    ``lease_secs`` is how long ranks may run without the controller. Restored rounds keep their saved value.
    """

    epoch: int
    lease_secs: int
    seconds: Callable[[], float]
    publish: Callable[[str, events.RunEvent], None]
    schedule_evaluation: Callable[[], None]
    request_save: Callable[[], None]

    def __post_init__(self) -> None:
        self.sessions: dict[str, HostSession] = {}
        self.awaited: dict[HostSession, str] = {}
        """The names of the hosts that block the next world, because they may reconnect or still have ranks."""
        self.foreign: set[HostSession] = set()
        """The saved sessions of another protocol. While there are any, their own release can resume the run."""
        self.save_error: str | None = None
        """The reason why the record is out of date, if it cannot be written."""
        self._blocker: str | None = None
        self._swept_at = self._listening_since = self._started_at = self.seconds()

    def open_session(self, run: Run, member: Member, connection: SessionConnection, link_key: bytes) -> HostSession:
        """Create a session for a host that has just joined. The run then sends to the host through that session."""
        state = SessionState(member.host, derive_resume_key(link_key), member.offer.options.lease_grace or 0)
        session = self._add(state, run, member)
        session.connection = connection
        if run.is_resumable:
            # The next controller must know a spare, in order to send it the result.
            state.lease_secs = self.lease_secs
            self.request_save()
        return session

    def watch(self, run: Run) -> None:
        """Make each world of ``run`` wait until earlier ranks have stopped and the run record is saved."""
        run.barrier.awaited = self.awaited.values()
        run.on_round_formed = self._start_round

    def restore(self, run: Run, record: Record) -> None:
        """Recreate the saved round, if any, and its sessions. Hosts start as disconnected, with fresh timeouts."""
        if record.protocol != PROTOCOL:
            self._fence_foreign_hosts(run, record)
            return
        if record.run is not None:
            hosts = {state.host for state in record.sessions if state.is_in_run}
            restore_round(run, record.run, hosts, self.seconds())
        for state in record.sessions:
            member = run.ledger.member(state.host) if state.is_in_run else None
            if member is None:
                state.abort_reason = state.abort_reason or "the run has ended"
            session = self._add(state, run, member)
            if member is not None and state.grant is not None:
                run.grace.restore(member, state.grant, state.grace_secs)
            session.postpone_ready_deadline()
            self.update(session)

    def _fence_foreign_hosts(self, run: Run, record: Record) -> None:
        """Make the first world wait until the previous release could no longer continue with these hosts."""
        for state in record.sessions:
            session = self._add(replace(state, may_have_ranks=True), run, None)
            self.foreign.add(session)
            self.update(session)

    def _start_round(self, run: Run, round_: Round) -> None:
        """Make a new round resumable if all its hosts support that, and delay its assignments until it is saved."""
        self._blocker = _find_blocker(run, round_)
        round_.hold(Hold.RECORD)
        if self._blocker is None:
            round_.make_resumable()
        for session in self.sessions.values():
            if session.member is None:
                continue
            session.forget_grant()
            state = session.state
            state.may_have_ranks = round_.is_resumable and session.member in round_.members
            state.lease_secs = self.lease_secs if round_.is_resumable else 0
            session.renewed_at = self.seconds()
        if self._blocker is not None:
            self.publish(run.run_id, events.CannotResume(self._blocker))
        self.request_save()

    def capture(self, round_: Round | None) -> tuple[tuple[SessionState, ...], Callable[[], None]]:
        """Return the session states to save, and a function to call once they are on disk."""
        leased = [session for session in self.sessions.values() if session.state.lease_secs]
        copies = [(session, replace(session.state), session.is_finished) for session in leased]

        def commit() -> None:
            for session, state, is_finished in copies:
                session.commit(state)
                if is_finished:
                    self.remove(session)
            if round_ is not None:
                round_.release(Hold.RECORD)
                self.schedule_evaluation()

        return tuple(state for _, state, is_finished in copies if not is_finished), commit

    def sweep(self) -> None:
        """Check the deadlines of all sessions. Call this every ``SWEEP_SECS``."""
        now = self.seconds()
        if now - self._swept_at > STALL_SECS:
            self._listening_since = now
        self._swept_at = now
        for session in [session for session in self.sessions.values() if session.state.lease_secs]:
            session.check_deadlines(now, self._listening_since)

    def view(self, run: Run) -> dict[str, object]:
        """Return the ``failover`` section of ``run.json``."""
        away = [host for session, host in self.awaited.items() if session.is_away]
        fenced = [session for session in self.awaited if session.is_fenced]
        now = self.seconds()
        round_ = run.latest_round
        return {
            "resume_timeout_secs": self.lease_secs,
            "epoch": self.epoch,
            "resumable": round_ and round_.is_resumable,
            "blocker": round_ and self._blocker,
            "summary": self._describe_end() if run.state.has_ended else self._summarize(round_),
            "away": away[:MAX_LISTED_HOSTS],
            "away_count": len(away),
            "fenced": [session.state.host for session in fenced[:MAX_LISTED_HOSTS]],
            "fence_secs_left": max((int(session.fence_deadline - now) for session in fenced), default=None),
            "record_error": self.save_error,
        }

    def _describe_end(self) -> str:
        wait = "; waiting for its disconnected hosts to return or time out" if self.awaited else ""
        return f"the run has ended{wait}"

    def describe_foreign_run(self) -> str:
        lease_secs = min(session.state.lease_secs for session in self.foreign)
        wait_secs = max(session.fence_deadline for session in self.foreign) - self.seconds()
        problem = "the saved run belongs to a release with another protocol"
        wait = f"A new run can start in {format_duration(max(0, ceil(wait_secs)))}, once its ranks must have stopped"
        if self.seconds() >= self._started_at + lease_secs:
            return f"{problem}, and it is too late to continue it. {wait}"
        limit = f"its ranks stop {format_timeout(lease_secs)} after their controller did"
        return f"{problem}; to continue it, start the previous release again at once, because {limit}. {wait}"

    def _summarize(self, round_: Round | None) -> str:
        if self.foreign:
            return self.describe_foreign_run()
        if round_ is None:
            return "resumable if every host uses flodl-tw join --master-addr rank0 or FLODL_TW_MASTER_ADDR=rank0"
        return "resumable" if round_.is_resumable else f"not resumable: {self._blocker}"

    # SessionOwner

    def update(self, session: HostSession) -> None:
        if session.is_away or session.is_fenced:
            self.awaited[session] = session.state.host
        else:
            self.awaited.pop(session, None)
        self.schedule_evaluation()

    def remove(self, session: HostSession) -> None:
        session.disconnect()
        self.sessions.pop(session.id, None)
        self.awaited.pop(session, None)
        self.foreign.discard(session)
        self.schedule_evaluation()

    def _add(self, state: SessionState, run: Run, member: Member | None) -> HostSession:
        session = HostSession(self, state, run, member)
        self.sessions[session.id] = session
        if member is not None:
            run.links.add(member, session)
        return session


def _find_blocker(run: Run, round_: Round) -> str | None:
    if unsupported := [member for member in round_.members if not isinstance(run.links[member], HostSession)]:
        option = "flodl-tw join --master-addr rank0 (or FLODL_TW_MASTER_ADDR=rank0)"
        return f"{format_hosts(unsupported)} must join with {option}"
    first = next(iter(round_.members))
    if run.links[first].is_tunnelled:
        return f"{format_hosts([first])} has rank 0 but joined through flodl-tw tunnel, which hides its address"
    return None
