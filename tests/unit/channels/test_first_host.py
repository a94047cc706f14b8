"""The host that runs the controller is admitted before the others."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.channels.join import FIRST_HOST_SECS
from flodl_tw.core.membership.window_policy import WindowSettings
from flodl_tw.core.run.settings import RunSettings
from flodl_tw.core.wire.messages import Accept, Reject
from flodl_tw.core.wire.negotiation import JoinOptions
from flodl_tw.testing import ClockedController, make_hello


class FirstHostTests(SynchronousTestCase):
    def setUp(self):
        window = WindowSettings(min_rank_start=2, target_ranks=2)
        self.harness = ClockedController(RunSettings(window, first_host="head"))

    def send_hello(self, host):
        client = self.harness.dial()
        client.send(client.talk.hello(make_hello(host)))
        self.harness.turn()
        return client

    def test_earlier_hosts_cannot_fill_the_world(self):
        early, surplus = self.send_hello("a"), self.send_hello("b")
        self.assertEqual(early.messages(), [])
        head = self.send_hello("head")
        self.assertEqual([client.messages()[0].ranks for client in (head, early)], [(0,), (1,)])
        self.assertIsInstance(surplus.messages()[0], Reject)

    def test_host_whose_name_sorts_after_the_first_host_waits_too(self):
        early = self.send_hello("worker")
        self.assertEqual(early.messages(), [])
        self.send_hello("head")
        self.assertEqual(early.messages()[0].ranks, (1,))

    def test_others_are_admitted_if_the_first_host_does_not_arrive(self):
        early = self.send_hello("a")
        self.harness.clock.advance(FIRST_HOST_SECS)
        self.assertIsInstance(early.messages()[0], Accept)
        self.assertIsInstance(self.send_hello("b").messages()[0], Accept)

    def test_host_that_leaves_while_it_waits_is_not_admitted(self):
        self.send_hello("a").hang_up()
        self.send_hello("head")
        self.assertEqual(self.harness.controller.run.ledger.joined_hosts, 1)

    def test_one_connection_joins_once(self):
        client = self.send_hello("a")
        client.send(client.talk.hello(make_hello("head"))[4:])
        self.assertEqual(self.harness.controller.run.ledger.joined_hosts, 1)


class OrderTests(SynchronousTestCase):
    ARRIVALS = ("node5", "node3", "node10", "node-a", "node2")

    def form(self, first_host, **node_ranks):
        harness = ClockedController(RunSettings(WindowSettings(target_ranks=5), first_host=first_host))
        for host in self.ARRIVALS:
            client = harness.dial()
            client.send(client.talk.hello(make_hello(host), JoinOptions(node_rank=node_ranks.get(host))))
            harness.turn()
        return tuple(member.host for member in harness.controller.run.round.members)

    def test_other_hosts_follow_by_name(self):
        self.assertEqual(self.form("node5"), ("node5", "node2", "node3", "node10", "node-a"))

    def test_launchers_of_one_machine_keep_their_order_of_arrival(self):
        self.ARRIVALS = ("box", "node-000002", "box-ff0000", "box-00aa00", "node-000001")
        self.assertEqual(self.form("box"), ("box", "box-ff0000", "box-00aa00", "node-000001", "node-000002"))

    def test_node_rank_keeps_its_place(self):
        self.assertEqual(self.form("node5", node10=1), ("node5", "node10", "node2", "node3", "node-a"))

    def test_separate_controller_keeps_the_order_of_admission(self):
        self.assertEqual(self.form(None), self.ARRIVALS)
