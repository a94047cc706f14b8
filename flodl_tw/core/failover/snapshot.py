"""Converts between a live run and the record that is saved for failover."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from dataclasses import replace

from flodl_tw.core.failover.record import MemberRecord, RunRecord
from flodl_tw.core.membership.world import World, compute_digest
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.run import Run
from flodl_tw.core.run.state import MAX_ROUND_HISTORY, RunState


def capture_run(run: Run, started_at: float) -> RunRecord:
    """Return a copy that another thread can encode. It omits the token."""
    round_ = run.latest_round
    assert round_ is not None
    exits = round_.exits
    world = round_.world
    departing = run.window.departing
    members = tuple(
        MemberRecord(
            member,
            dict(exits.exit_codes(member)),
            round_.close_reasons.get(member),
            is_departing=member in departing,
            is_confirmed=exits.is_clean(member) and member not in round_.unconfirmed,
        )
        for member in round_.members
    )
    waiting = tuple(member for member in run.links if member not in round_.members)
    state = run.state.copy()
    errors = dict(exits.errors)
    state.session_salt = b""
    return RunRecord(
        state,
        started_at,
        members,
        world.run_id,
        world.salt,
        errors,
        round_.first_failure,
        round_.is_preempted,
        waiting,
        run.ending.pending,
    )


def restore_state(record: RunRecord, session_salt: bytes) -> RunState:
    rounds = deque(record.state.ended_rounds, MAX_ROUND_HISTORY)
    return replace(record.state, session_salt=session_salt, ended_rounds=rounds)


def restore_round(run: Run, record: RunRecord, live_hosts: Collection[str], now: float) -> None:
    """Add the recorded members and their round to a run that was created from ``restore_state``."""
    # Ranks follow from the order of the members, so even the lost ones are added at first.
    for entry in record.members:
        run.window.restore_member(entry.member)
    assignments = tuple(run.ledger.roster())
    number = run.rounds.number
    if run.is_open:
        number -= 1  # The window already counts the next round.
    world = World(
        assignments,
        record.salt,
        run.settings.launch,
        record.world_id,
        round=number,
        max_restarts=run.rounds.max_restarts,
        rounds=True,
        receipt=compute_digest(run.run_id, number, assignments),
        unique_id="" if record.world_id == run.run_id else run.run_id,
        is_elastic=run.window.is_elastic,
    )
    round_ = Round(world, None)
    round_.cause.restore(record.first_failure)
    round_.is_preempted = record.is_preempted
    run.ending.pending = record.final_failure
    round_.make_resumable()
    # Each session resends its assignment when its host reconnects.
    round_.unsent.clear()
    round_.assignments_sent_at = now
    round_.exits.errors.update(record.errors)
    _replay_members(run, round_, record, live_hosts, now)
    run.adopt_round(round_)


def _replay_members(run: Run, round_: Round, record: RunRecord, live_hosts: Collection[str], now: float) -> None:
    """Repeat the errors, exits, departures and joins that followed the forming of the world."""
    # A waiting host with a member's name has joined in that member's place.
    replaced = {member.host for member in record.waiting}
    for entry, (member, ranks) in zip(record.members, round_.world.assignments, strict=True):
        for rank in ranks:
            if (error := record.errors.get(rank)) and error.frame:
                round_.evidence.attribution.add(member.host, rank, error)
        for rank, code in entry.exits.items():
            # The record has final ranks, but record_exit() takes the numbers from the host's Accept.
            round_.record_exit(member, member.accepted_from + ranks.index(rank), code)
            round_.last_exit_at = now
        if entry.is_confirmed and member in round_.unconfirmed:
            round_.confirm(member)
        if entry.close_reason is not None:
            round_.record_disconnect(member, entry.close_reason)
        is_gone = member.host not in live_hosts or member.host in replaced
        # A lost member keeps its ranks until its round ends.
        if run.is_open and is_gone:
            run.ledger.remove(member)
        elif entry.is_departing:
            run.window.departing.add(member)
    for member in record.waiting:
        if member.host in live_hosts:
            run.ledger.add(member, is_spare=True)
