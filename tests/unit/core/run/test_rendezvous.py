"""The rendezvous state machine that distributes the communicator ID."""

from __future__ import annotations

import unittest
from itertools import permutations

from flodl_tw.core.membership.constraints import Offer
from flodl_tw.core.membership.ledger import Ledger, Member
from flodl_tw.core.run.rendezvous import (
    Close,
    Complete,
    Effect,
    Fail,
    Rendezvous,
    RendezvousState,
    Send,
    StartTimer,
    Timer,
)
from flodl_tw.core.wire.messages import Hello, RendezvousHello, Role, RoleGiven, Uid

SIG = bytes(range(32))
UID = Uid(bytes(range(128)))


def world(*hosts: tuple[str, int]) -> list[tuple[Member, range]]:
    ledger = Ledger(nccl=False)
    for name, devices in hosts:
        ledger.admit(Offer(Hello(name, bytes(range(devices)), (), "", SIG), 4, "10.0.0.1"), 0.0)
    return list(ledger.roster())


def hello(rank: int, host: str, sig: bytes = SIG) -> RendezvousHello:
    return RendezvousHello(sig, rank, host)


THREE = (("a", 2), ("b", 1))
OWNERS = {0: "a", 1: "a", 2: "b"}


def gathered(own_host: str = "elsewhere") -> Rendezvous:
    """Return a rendezvous with all three ranks connected, using rank numbers as peers."""
    rendezvous = Rendezvous(world(*THREE), own_host)
    for rank, host in OWNERS.items():
        rendezvous.handle_hello(rank, hello(rank, host))
    assert rendezvous.state is RendezvousState.GENERATING
    return rendezvous


class RendezvousTestCase(unittest.TestCase):
    def failed(self, effects: list[Effect], *parts: str) -> None:
        self.assertIsInstance(effects[-1], Fail)
        assert isinstance(effects[-1], Fail)
        for part in ("the rendezvous failed: ", *parts):
            self.assertIn(part, effects[-1].reason)


class SuccessTests(RendezvousTestCase):
    def test_ranks_may_connect_in_any_order(self) -> None:
        for order in permutations(OWNERS):
            with self.subTest(order=order):
                rendezvous = Rendezvous(world(*THREE), "elsewhere")
                first, second, third = order
                self.assertEqual(rendezvous.handle_hello(first, hello(first, OWNERS[first])), [StartTimer(Timer.QUIET)])
                self.assertEqual(
                    rendezvous.handle_hello(second, hello(second, OWNERS[second])), [StartTimer(Timer.QUIET)]
                )
                self.assertEqual(rendezvous.missing, [third])
                self.assertEqual(
                    rendezvous.handle_hello(third, hello(third, OWNERS[third])),
                    [
                        *(Send(rank, RoleGiven(Role.GENERATE if rank == 0 else Role.WAIT)) for rank in order),
                        StartTimer(Timer.UID),
                    ],
                )
                effects = rendezvous.handle_uid(0, UID)
                self.assertEqual(effects[-1], Complete())
                self.assertCountEqual(effects[:-1], [Send(1, UID), Send(2, UID), Close(0), Close(1), Close(2)])
                for rank in (1, 2):
                    self.assertLess(effects.index(Send(rank, UID)), effects.index(Close(rank)))
                self.assertEqual(rendezvous.state, RendezvousState.COMPLETE)

    def test_first_rank_of_this_machine_generates_if_it_is_a_member(self) -> None:
        for own_host, generator in (("a", 0), ("b", 2), ("c", 0), ("A", 0)):
            with self.subTest(own_host):
                rendezvous = Rendezvous(world(*THREE), own_host)
                effects = [
                    effect
                    for rank, host in OWNERS.items()
                    for effect in rendezvous.handle_hello(rank, hello(rank, host))
                ]
                roles = [effect for effect in effects if isinstance(effect, Send)]
                self.assertEqual([role.peer for role in roles if role.message == RoleGiven(Role.GENERATE)], [generator])
                self.assertEqual(len(roles), 3)

    def test_world_of_one_rank_generates_for_itself(self) -> None:
        rendezvous = Rendezvous(world(("a", 1)), "a")
        self.assertIn(Send("peer", RoleGiven(Role.GENERATE)), rendezvous.handle_hello("peer", hello(0, "a")))
        self.assertEqual(rendezvous.handle_uid("peer", UID), [Close("peer"), Complete()])

    def test_peers_may_leave_once_it_is_complete(self) -> None:
        rendezvous = gathered()
        rendezvous.handle_uid(0, UID)
        for rank in OWNERS:
            self.assertEqual(rendezvous.peer_closed(rank), [])
        self.assertEqual(rendezvous.state, RendezvousState.COMPLETE)


class ReconnectTests(RendezvousTestCase):
    def test_second_hello_of_a_rank_replaces_its_connection(self) -> None:
        rendezvous = Rendezvous(world(*THREE), "elsewhere")
        rendezvous.handle_hello("old", hello(0, "a"))
        (close,) = rendezvous.handle_hello("new", hello(0, "a"))
        self.assertIsInstance(close, Close)
        self.assertEqual((close.peer, "reconnected" in (close.reason or "")), ("old", True))
        self.assertEqual(rendezvous.peer_closed("old"), [], "closing the old connection has no effect")
        rendezvous.handle_hello(1, hello(1, "a"))
        effects = rendezvous.handle_hello(2, hello(2, "b"))
        self.assertIn(Send("new", RoleGiven(Role.GENERATE)), effects)
        self.assertNotIn(Send("old", RoleGiven(Role.GENERATE)), effects)

    def test_disconnected_rank_frees_its_slot(self) -> None:
        rendezvous = Rendezvous(world(*THREE), "elsewhere")
        rendezvous.handle_hello(0, hello(0, "a"))
        rendezvous.handle_hello(1, hello(1, "a"))
        self.assertEqual(rendezvous.peer_closed(1), [])
        self.assertEqual(rendezvous.missing, [1, 2])
        rendezvous.handle_hello(2, hello(2, "b"))
        self.assertEqual(rendezvous.state, RendezvousState.GATHERING, "a vanished rank must not be given a role")
        effects = rendezvous.handle_hello("again", hello(1, "a"))
        self.assertIn(Send("again", RoleGiven(Role.WAIT)), effects)

    def test_reconnect_does_not_reset_the_timer(self) -> None:
        rendezvous = Rendezvous(world(*THREE), "elsewhere")
        self.assertEqual(rendezvous.handle_hello("x", hello(0, "a")), [StartTimer(Timer.QUIET)])
        rendezvous.peer_closed("x")
        self.assertEqual(rendezvous.handle_hello("y", hello(0, "a")), [])

    def test_unknown_peer_close_is_ignored(self) -> None:
        self.assertEqual(Rendezvous(world(*THREE), "").peer_closed("stranger"), [])
        self.assertEqual(gathered().peer_closed("stranger"), [])


class FailureTests(RendezvousTestCase):
    def test_out_of_range_rank_is_fatal(self) -> None:
        rendezvous = Rendezvous(world(*THREE), "")
        rendezvous.handle_hello(0, hello(0, "a"))
        effects = rendezvous.handle_hello("bad", hello(3, "b"))
        self.failed(effects, "rank 3", "size is 3")
        self.assertEqual([effect for effect in effects if isinstance(effect, Close)], [Close(0), Close("bad")])
        self.assertEqual(rendezvous.state, RendezvousState.FAILED)

    def test_dataset_mismatch_is_fatal(self) -> None:
        rendezvous = Rendezvous(world(*THREE), "")
        rendezvous.handle_hello(2, hello(2, "b", bytes(32)))
        self.failed(rendezvous.handle_hello(0, hello(0, "a")), "rank 0", "'a'", "00010203…", "rank 2", "00000000…")

    def test_wrong_host_closes_only_its_connection(self) -> None:
        rendezvous = Rendezvous(world(*THREE), "")
        for host in ("b", "A", "", "c"):
            with self.subTest(host):
                (close,) = rendezvous.handle_hello("bad", hello(0, host))
                self.assertEqual(close.peer, "bad")
                self.assertIn(repr(host), close.reason or "")
                self.assertIn("'a'", close.reason or "")
        self.assertEqual(rendezvous.missing, [0, 1, 2])
        self.assertEqual(rendezvous.state, RendezvousState.GATHERING)

    def test_refused_host_does_not_set_the_dataset(self) -> None:
        rendezvous = Rendezvous(world(*THREE), "")
        rendezvous.handle_hello("bad", hello(0, "b", bytes(32)))
        self.assertEqual(rendezvous.handle_hello(0, hello(0, "a")), [StartTimer(Timer.QUIET)])

    def test_disconnect_after_roles_are_sent_is_fatal(self) -> None:
        for rank, host in OWNERS.items():
            with self.subTest(rank=rank):
                rendezvous = gathered()
                effects = rendezvous.peer_closed(rank)
                self.failed(effects, f"rank {rank} of host {host!r} left")
                self.assertNotIn(Close(rank), effects)

    def test_generator_timeout_is_fatal(self) -> None:
        self.failed(gathered().timed_out(), "rank 0 of host 'a'", "timed out")

    def test_timeout_lists_missing_ranks(self) -> None:
        rendezvous = Rendezvous(world(*THREE), "")
        rendezvous.handle_hello(1, hello(1, "a"))
        self.failed(rendezvous.timed_out(), "1 of 3 ranks", "missing: 0 of 'a', 2 of 'b'")

    def test_many_missing_ranks_are_counted_beyond_the_first_eight(self) -> None:
        rendezvous = Rendezvous(world(("a", 12)), "")
        rendezvous.handle_hello(0, hello(0, "a"))
        self.failed(rendezvous.timed_out(), "8 of 'a' and 3 more")

    def test_uid_from_a_non_generator_is_fatal(self) -> None:
        rendezvous = gathered()
        effects = rendezvous.handle_uid(1, UID)
        self.assertEqual((effects[0].peer, "unexpected" in (effects[0].reason or "")), (1, True))
        self.failed(effects, "rank 1 of host 'a'")

    def test_premature_uid_frees_the_slot(self) -> None:
        rendezvous = Rendezvous(world(*THREE), "")
        rendezvous.handle_hello(0, hello(0, "a"))
        (close,) = rendezvous.handle_uid(0, UID)
        self.assertEqual(close.peer, 0)
        self.assertEqual(rendezvous.missing, [0, 1, 2])
        self.assertEqual(rendezvous.state, RendezvousState.GATHERING)

    def test_host_name_is_truncated_in_the_reason(self) -> None:
        (close,) = Rendezvous(world(*THREE), "").handle_hello("bad", hello(0, "\x01" * 60000))
        self.assertLess(len(close.reason or ""), 1000)

    def test_late_connection_is_closed(self) -> None:
        generating, complete, failed, over = gathered(), gathered(), gathered(), Rendezvous(world(*THREE), "")
        complete.handle_uid(0, UID)
        failed.peer_closed(1)
        over.handle_hello(0, hello(0, "a"))
        over.close()
        for rendezvous in (generating, complete, failed, over):
            before = rendezvous.state
            with self.subTest(before):
                (close,) = rendezvous.handle_hello("late", hello(0, "a"))
                self.assertEqual(close.peer, "late")
                self.assertIn(before.value, close.reason or "")
                self.assertIs(rendezvous.state, before)
