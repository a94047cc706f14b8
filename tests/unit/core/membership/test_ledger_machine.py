"""Stateful property test of the ledger against a set-based model."""

from __future__ import annotations

import unittest
from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

from flodl_tw.core.membership.constraints import CONSTRAINTS, DATASET_CONSTRAINT, MODEL_CONSTRAINT, Constraint, Offer
from flodl_tw.core.membership.ledger import Ledger, Member
from flodl_tw.core.membership.window_policy import (
    Failed,
    Formed,
    StartMode,
    WindowSettings,
    WindowStatus,
    decide_window,
)
from flodl_tw.core.membership.world import World
from flodl_tw.core.wire.messages import Hello
from flodl_tw.core.wire.refusals import Refusal, RefusalCode

SIG_A = b"\1" * 32
SIG_B = b"\2" * 32
BACKENDS = st.booleans()
CONFIGURED = st.none() | st.just(SIG_A)

OFFERS = st.builds(
    Offer,
    st.builds(
        Hello,
        host=st.sampled_from(("", "a", "A", "b", "c", "d")),
        local_devices=st.sampled_from((b"\0", b"\0", b"\3\1", b"\0\1\2", b"", b"\0\0")),
        gpus=st.just(()),
        libtorch=st.sampled_from(("cpu", "cu128", "cu128", "rocm6.2")),
        dataset_sig=st.sampled_from((SIG_A, SIG_A, SIG_B)),
        run_id=st.sampled_from((None, "one", "one", "two")),
        nccl_version=st.sampled_from((None, (2, 23, 4), (2, 23, 9), (2, 9, 1))),
        model_sig=st.sampled_from((None, SIG_A, SIG_A, SIG_B)),
    ),
    st.sampled_from((4, 4, 4, 2)),
    st.just("10.0.0.1"),
)


class Machine(RuleBasedStateMachine):
    """Successive join windows. ``present`` models the members in admission order."""

    def __init__(self) -> None:
        super().__init__()
        self.present: list[Member] = []
        self.worlds: list[tuple[World, list[tuple[str, list[int]]]]] = []

    @initialize(
        nccl=BACKENDS, dataset=CONFIGURED, model=CONFIGURED, quorum=st.integers(1, 4), mode=st.sampled_from(StartMode)
    )
    def opens(self, nccl: bool, dataset: bytes | None, model: bytes | None, quorum: int, mode: StartMode) -> None:
        self.options: dict[str, Any] = {"nccl": nccl, "dataset_sig": dataset, "model_sig": model}
        self.configured = {DATASET_CONSTRAINT.name: dataset, MODEL_CONSTRAINT.name: model}
        self.window = WindowSettings(min_rank_start=quorum, start_mode=mode, window_secs=10, cap_secs=20)
        self.ledger = Ledger(**self.options)
        self.now = 0.0

    def is_enforced(self, constraint: Constraint) -> bool:
        return self.options["nccl"] or not constraint.nccl_only

    def held(self, constraint: Constraint) -> set[Any]:
        if not self.is_enforced(constraint):
            return set()
        values = {
            self.configured.get(constraint.name),
            *(constraint.get_value(member.offer) for member in self.present),
        }
        return values - {None}

    def is_admissible(self, offer: Offer) -> bool:
        """Return whether the model admits the offer."""
        devices = offer.hello.local_devices
        if not offer.hello.host or not devices or len(set(devices)) < len(devices):
            return False
        if offer.hello.host in {member.host for member in self.present}:
            return False
        return all(
            constraint.get_value(offer) is None or self.held(constraint) <= {constraint.get_value(offer)}
            for constraint in CONSTRAINTS
        )

    def observed(self) -> tuple[Any, ...]:
        ledger = self.ledger
        expected = [(ledger.expected(constraint), ledger.setter(constraint)) for constraint in CONSTRAINTS]
        return list(ledger.roster()), ledger.joined_ranks, ledger.joined_hosts, ledger.moves, expected

    @rule(offer=OFFERS, passed=st.integers(0, 3))
    def joins(self, offer: Offer, passed: int) -> None:
        self.now += passed / 2
        before = self.observed()
        outcome = self.ledger.check_offer(offer, self.now) or self.ledger.admit(offer, self.now)
        assert isinstance(outcome, Member) == self.is_admissible(offer), outcome
        if isinstance(outcome, Refusal):
            assert self.observed() == before
            assert outcome.code in RefusalCode
        else:
            assert outcome.accepted_ranks == range(before[1], before[1] + len(offer.hello.local_devices))
            assert outcome.joined_at == self.now
            self.present.append(outcome)

    @precondition(lambda self: self.present)
    @rule(data=st.data())
    def departs(self, data: st.DataObject) -> None:
        member = data.draw(st.sampled_from(self.present))
        self.ledger.remove(member)
        self.present.remove(member)
        assert self.ledger.member(member.host) is None

    @rule(armed=st.booleans(), passed=st.sampled_from((0, 0, 1, 9)))
    def evaluate_window(self, armed: bool, passed: int) -> None:
        self.now += passed
        decision = decide_window(self.window, WindowStatus(self.ledger.joined_ranks, self.now, armed))
        if decision is None:
            return
        if isinstance(decision, Formed):
            assert sum(member.size for member in self.present) >= self.window.min_rank_start
            world = World(tuple(self.ledger.roster()), bytes(16))
            self.worlds.append((world, [(member.host, list(ranks)) for member, ranks in world.assignments]))
        else:
            assert isinstance(decision, Failed)
            assert self.now >= self.window.cap_secs
        self.ledger = Ledger(**self.options)
        self.present = []
        self.now = 0.0

    @invariant()
    def ranks_are_contiguous_in_admission_order(self) -> None:
        roster = list(self.ledger.roster())
        assert [member for member, _ in roster] == self.present
        assert [rank for _, ranks in roster for rank in ranks] == list(range(self.ledger.joined_ranks))
        assert all(len(ranks) == len(member.offer.hello.local_devices) for member, ranks in roster)
        assert self.ledger.joined_hosts == len(self.present)

    @invariant()
    def host_names_are_unique(self) -> None:
        assert len({member.host for member in self.present}) == len(self.present)
        assert all(self.ledger.member(member.host) is member for member in self.present)

    @invariant()
    def constraints_match_members(self) -> None:
        for constraint in CONSTRAINTS:
            held = self.held(constraint)
            expected = self.ledger.expected(constraint)
            assert ({expected} if expected is not None else set()) == held, constraint.name
            setter = self.ledger.setter(constraint)
            if not held or self.configured.get(constraint.name) is not None:
                assert setter is None
            else:
                assert setter is next(
                    member for member in self.present if constraint.get_value(member.offer) is not None
                )

    @invariant()
    def formed_world_is_unchanged(self) -> None:
        for world, assignments in self.worlds:
            assert [(member.host, list(ranks)) for member, ranks in world.assignments] == assignments
            assert world.world_size == sum(len(ranks) for _, ranks in assignments)


class TestLedgerMachine(unittest.TestCase):
    """A wrapper, because trial does not discover ``Machine.TestCase``."""

    def test_ledger_matches_the_model(self) -> None:
        options = settings(stateful_step_count=25, deadline=None, database=None)
        run_state_machine_as_test(Machine, settings=options)
