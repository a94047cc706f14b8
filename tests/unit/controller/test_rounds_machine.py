"""Stateful property test of joins, failures and restarts."""

from __future__ import annotations

import unittest
from dataclasses import replace
from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from flodl_tw.core.run.settings import RoundSettings
from flodl_tw.core.wire.extensions import CanRestart, Ready, RoundEnded
from flodl_tw.core.wire.messages import Abort, Accept, WorldFormed
from flodl_tw.testing import ClockedController, FakeDial
from tests.support.in_memory import window

HOST_INDEX = st.integers(0, 7)


class Host:
    """A simulated agent."""

    def __init__(self, peer: FakeDial) -> None:
        self.dial = peer
        self.rounds: list[int] = []
        self.training = False
        self.ended: int | None = None
        self.failed = 0
        """Exits that it has reported in its round, whether that was over by then or not."""

    def receive(self) -> None:
        for message in self.dial.messages():
            if isinstance(message, WorldFormed):
                assert not self.training, "a world formed before the last one had ended"
                assert self.ended is None, "a world formed before the host was ready"
                self.training, self.ended = True, None
                self.rounds.append(self.dial.talk.envelope["flodl_tw"]["round"])
                self.failed = 0
                self.dial.send(self.dial.talk.encode_extension(CanRestart()))
            elif isinstance(message, RoundEnded):
                assert message.round == self.rounds[-1]
                self.training, self.ended = False, message.round
            elif isinstance(message, Abort):
                self.training, self.ended = False, None


class Machine(RuleBasedStateMachine):
    hosts: list[Host]

    @initialize(
        size=st.integers(2, 6), quorum=st.integers(1, 2), restarts=st.integers(0, 3), spare=st.sampled_from((0, 0, 2))
    )
    def opens(self, size: int, quorum: int, restarts: int, spare: int) -> None:
        rounds = RoundSettings(max_restarts=restarts, spare_ranks=spare if restarts else 0)
        self.harness = ClockedController(
            replace(window(target_ranks=size, min_rank_start=quorum, max_rejects=0), rounds=rounds)
        )
        self.restarts = restarts
        self.hosts = []

    def settle(self) -> None:
        for _ in range(3):
            self.harness.turn()
            for host in self.hosts:
                host.receive()

    def live(self) -> list[Host]:
        return [host for host in self.hosts if not host.dial.closed]

    def pick(self, index: int, among: list[Host]) -> Host | None:
        return among[index % len(among)] if among else None

    @rule(name=HOST_INDEX, devices=st.integers(1, 2))
    def joins(self, name: int, devices: int) -> None:
        peer = self.harness.dial(f"10.0.0.{name + 1}")
        if isinstance(peer.join(host=f"h{name}", devices=devices), Accept):
            self.hosts.append(Host(peer))
        self.settle()

    @rule(index=HOST_INDEX, together=st.booleans())
    def dies(self, index: int, together: bool) -> None:
        host = self.pick(index, self.live())
        if host is not None:
            host.dial.reset()
        if not together:
            self.settle()

    @rule(index=HOST_INDEX, late=st.lists(HOST_INDEX, max_size=2))
    def fails(self, index: int, late: list[int]) -> None:
        """Fail one rank, then ranks on hosts that have not yet received RoundEnded."""
        for number in (index, *late):
            host = self.pick(number, [host for host in self.live() if host.training and not host.failed])
            if host is not None:
                host.failed += 1
                host.dial.send(host.dial.talk.encode_exit(host.dial.talk.ranks[0], 1))
            self.harness.turn()
        self.settle()

    @rule(index=HOST_INDEX)
    def is_ready(self, index: int) -> None:
        host = self.pick(index, [host for host in self.live() if host.ended is not None])
        if host is not None:
            host.dial.send(host.dial.talk.encode_extension(Ready(host.ended)))
            host.ended = None
        self.settle()

    @rule(secs=st.sampled_from((1.0, 6.0, 31.0)))
    def waits(self, secs: float) -> None:
        self.harness.clock.advance(secs)
        self.settle()

    @invariant()
    def ranks_are_contiguous_and_hosts_share_a_round(self) -> None:
        if not hasattr(self, "harness"):
            return
        run = self.harness.controller.run
        ranks_by_round: dict[int, Any] = {}
        for host in self.hosts:
            assert host.rounds == sorted(set(host.rounds)), host.rounds
            if host.training and not host.dial.closed:
                envelope = host.dial.talk.envelope
                ranks_by_round.setdefault(envelope["flodl_tw"]["round"], []).extend(envelope["worker"]["ranks"])
        assert len(ranks_by_round) <= 1, ranks_by_round
        if run.round is not None and run.phase.value == "training":
            ranks = [rank for span in run.round.members.values() for rank in span]
            assert ranks == list(range(run.round.world.world_size))
            assert set(ranks_by_round.get(run.rounds.number, ())) <= set(ranks)
            # Exits from earlier rounds must not be counted.
            assert run.round.exits.count == sum(
                host.failed for host in self.hosts if host.rounds[-1:] == [run.rounds.number]
            )
        assert run.state.restarts <= self.restarts


class TestRounds(unittest.TestCase):
    def test_invariants_hold_for_any_event_order(self) -> None:
        run_state_machine_as_test(Machine, settings=settings(stateful_step_count=30, deadline=None))
