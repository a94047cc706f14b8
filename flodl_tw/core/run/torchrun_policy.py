"""Rules for hosts that torchrun or ``launch`` manages: ``--nnodes``, the last-call timeout and the restart budget."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from typing import Final

from flodl_tw.core.formatting import join_truncated
from flodl_tw.core.membership.constraints import Offer
from flodl_tw.core.membership.goal import NodeCount
from flodl_tw.core.membership.ledger import Ledger, Member
from flodl_tw.core.membership.selection import find_surplus
from flodl_tw.core.membership.window_policy import WindowSettings
from flodl_tw.core.run.round import Round
from flodl_tw.core.run.settings import OnLoss, RoundSettings, RunSettings
from flodl_tw.core.sanitize import quote_name
from flodl_tw.core.wire.extensions import STOP_GRACE, Torchrun
from flodl_tw.core.wire.refusals import Refusal, RefusalCode

GRACE_SECS: Final = 1.0
"""Timeout for the newest host's torchrun settings, once the window is ready to close."""
MAX_LISTED: Final = 4


def _format_nnodes(min_nodes: int, max_nodes: int) -> str:
    return str(min_nodes) if min_nodes == max_nodes else f"{min_nodes}:{max_nodes}"


class ExpectedHosts:
    """A fixed set of hosts that are never replaced, such as a Slurm step's tasks. A ``count`` of 0 is an open set."""

    def __init__(self, count: int, run_id: str | None) -> None:
        self._count = count
        self._run_id = run_id
        self._arrived: dict[str, Refusal | None] = {}

    @property
    def missing(self) -> int:
        """The number of hosts that have been neither admitted nor finally refused."""
        return self._count - len(self._arrived)

    @property
    def is_complete(self) -> bool:
        return bool(self._count) and not self.missing

    def is_awaited(self, offer: Offer) -> bool:
        return bool(self.missing) and offer.hello.run_id == self._run_id and offer.hello.host not in self._arrived

    def record(self, offer: Offer, refusal: Refusal | None = None) -> None:
        """Record a host's admission or refusal, unless the host will try again."""
        is_final = refusal is None or refusal.code is RefusalCode.UNHEALTHY or not refusal.code.retry
        if is_final and self.is_awaited(offer):
            self._arrived[offer.hello.host] = refusal

    def describe_absent(self, ledger: Ledger) -> str:
        """List the hosts that are not in the world, with the reason for each."""
        parts = []
        for host, refusal in self._arrived.items():
            if (member := ledger.member(host)) is None:
                parts.append(f"{quote_name(host)} " + (f"was refused ({refusal.problem})" if refusal else "has left"))
            elif member in ledger.spares:
                parts.append(f"{quote_name(host)} is quarantined or does not fit")
        return join_truncated(parts, MAX_LISTED) or "check --nnodes and --rank-multiple"


class TorchrunPolicy:
    """Applies the first torchrun agent's settings to the run, except those that the operator has set."""

    def __init__(self, settings: RunSettings) -> None:
        self.members: set[Member] = set()
        self.nodes: Torchrun | None = None
        """The first agent's ``--nnodes``. None if the operator set a quorum or a target."""
        self.unidentified: Member | None = None
        """The newest member, until it sends a Torchrun frame."""
        self.max_hosts: int | None = None
        """The maximum ``--nnodes`` of ``launch``. It replaces the rank limits, because hosts may differ in size."""
        self.owns_restarts = False
        """Whether the agents enforce the restart limit instead of the controller."""
        self._settings = settings
        self._has_rounds = settings.on_loss is not OnLoss.CONTINUE
        self._quorum_at: float | None = None

    def register(self, member: Member, nodes: Torchrun, round_: Round | None) -> Refusal | None:
        """Record a torchrun agent. Return a refusal if its ``--nnodes`` differs from the first agent's."""
        self.members.add(member)
        if member is self.unidentified:
            self.unidentified = None
        if round_ is not None and member in round_.members:
            # The world formed between the hello and this frame.
            round_.restartable[member] = STOP_GRACE
            if round_.store is not None:
                round_.store.allow_member(member)
            self.update_restart_owner(round_.members)
        if self._has_operator_size:
            return None
        self.nodes = self.nodes or nodes
        return self._check_nnodes(nodes.min_nodes, nodes.max_nodes)

    @property
    def _has_operator_size(self) -> bool:
        return self._settings.window.target_ranks is not None or self._settings.window.min_rank_start > 1

    def adopt_nnodes(self, member: Member, nnodes: tuple[int, int]) -> None:
        """Use the ``--nnodes`` that a ``flodl-tw launch`` host sent, unless the operator set the world size."""
        self.unidentified = None
        if not self._has_operator_size:
            self.nodes = self.nodes or Torchrun(*nnodes, member.size, "")
            self.max_hosts = self.nodes.max_nodes

    def forget_nnodes(self) -> None:
        self.nodes = None
        self.max_hosts = None
        self._quorum_at = None

    def check_job(self, offer: Offer, *, is_admitting: bool) -> Refusal | None:
        """Return a refusal if the host belongs to another job, or disagrees about this job's size."""
        if self._settings.required_run_id not in (None, offer.hello.run_id):
            hint = "use this job's --rdzv-id, or another port for another job"
            return Refusal(RefusalCode.RUN_MISMATCH, "this controller serves a job with another ID", hint)
        return self._check_nnodes(*offer.options.nnodes) if offer.options.nnodes and is_admitting else None

    def _check_nnodes(self, min_nodes: int, max_nodes: int) -> Refusal | None:
        if self.nodes is None:
            return None
        value = f"{min_nodes}:{max_nodes}"
        expected = f"{self.nodes.min_nodes}:{self.nodes.max_nodes}"
        if value == expected:
            return None
        own = _format_nnodes(min_nodes, max_nodes)
        used = _format_nnodes(self.nodes.min_nodes, self.nodes.max_nodes)
        problem = f"it has --nnodes {own}, but this run uses {used}"
        return Refusal(RefusalCode.NNODES_MISMATCH, problem, "match it on every host", value=value, expected=expected)

    def update_restart_owner(self, world: Collection[Member]) -> None:
        is_unset = self._settings.rounds.max_restarts is None
        self.owns_restarts = is_unset and self._has_rounds and self.members.issuperset(world)

    def is_failure_final(self, member: Member) -> bool:
        """Return whether a failed rank ends the run: torchrun reports one only after its last restart."""
        return self.owns_restarts and member in self.members

    def reopen(self, *, has_last_call: bool) -> None:
        self._quorum_at = None if has_last_call else -self._settings.rounds.rejoin_secs

    def end_last_call(self) -> None:
        """Wait for no further host, provided that the minimum has joined."""
        self.reopen(has_last_call=False)

    def grace_remaining(self, window: WindowSettings, opened: float, joined: float, now: float) -> float:
        """Return the seconds left to wait for the newest member to send its torchrun settings."""
        is_late = now - opened >= window.window_secs and window.target_ranks is None
        is_awaiting_settings = self.unidentified is not None and (is_late or self.nodes)
        if not is_awaiting_settings or self._settings.window.min_rank_start > 1:
            return 0.0
        return joined + GRACE_SECS - now

    def derive_rounds(self, rounds: RoundSettings) -> RoundSettings:
        """Return settings that let the world grow to the maximum of an elastic ``--nnodes``."""
        nodes = self.nodes
        if nodes is None or nodes.max_nodes <= nodes.min_nodes:
            return rounds
        if rounds.max_ranks is None and self._has_rounds:
            return replace(rounds, max_ranks=nodes.max_nodes * nodes.local_world_size)
        return rounds

    def count_nodes(self, ledger: Ledger, elapsed: float) -> NodeCount:
        """Compare the members with the run's ``--nnodes``, and note when they reach its minimum."""
        nodes = self.nodes
        assert nodes is not None
        hosts = ledger.world_hosts
        ranks = ledger.world_ranks
        if ranks % (multiple := self._settings.rounds.rank_multiple):
            surplus = find_surplus(list(ledger.world()), multiple)
            hosts -= len(surplus)
            ranks -= sum(member.size for member in surplus)
        if hosts < nodes.min_nodes:
            self._quorum_at = None
        elif self._quorum_at is None:
            self._quorum_at = elapsed
        return NodeCount(nodes.min_nodes, nodes.max_nodes, nodes.local_world_size, hosts, ranks, self._quorum_at)
