"""The goal of a join window after the first, and the frames that can cross a round's end."""

from dataclasses import replace
from unittest.mock import Mock

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.core.close_reasons import LinkCloseReason
from flodl_tw.core.membership.constraints import Offer
from flodl_tw.core.membership.roster import ListedHost, RosterLayout
from flodl_tw.core.membership.window_policy import WindowSettings
from flodl_tw.core.membership.world import LaunchSettings
from flodl_tw.core.run.run import Run
from flodl_tw.core.run.settings import RoundSettings, RunSettings
from flodl_tw.core.wire.extensions import Checked, Ready
from flodl_tw.core.wire.messages import Hello
from flodl_tw.core.wire.negotiation import JoinOptions

PAIR = RunSettings(WindowSettings(2, 2), rounds=RoundSettings(max_restarts=1, spare_ranks=1))


class LaterWindowTests(SynchronousTestCase):
    def lose_b(self, settings, hosts):
        self.job = Run(settings, bytes(16), lambda: 0.0, lambda: None)
        members = [self.join(host) for host in hosts]
        self.job.evaluate()
        self.job.link_closed(members[1], LinkCloseReason.CLOSED)
        self.job.evaluate()
        self.job.evaluate()
        return members

    def join(self, host, size=1):
        hello = Hello(host, bytes(range(size)), (), "cpu", bytes(32))
        options = JoinOptions(ready_secs=1)
        return self.job.handle_hello(Offer(hello, 3, "10.0.0.1", options=options), Mock())

    def send(self, member, message):
        """Return the size of the world after the message, or 0 if there is none."""
        self.job.handle_extension(member, message)
        self.job.evaluate()
        return self.job.round.world.world_size if self.job.round else 0

    def test_only_a_reply_for_this_round_completes_a_spares_check(self):
        a, _, spare = self.lose_b(PAIR, "abs")
        messages = ((a, Ready(0)), (spare, Checked(0)), (spare, Checked(1)))
        self.assertEqual([self.send(*each) for each in messages], [0, 0, 2])

    def test_extra_devices_of_a_listed_replacement_raise_the_goal(self):
        hosts = {"a": ListedHost((0,)), "b": ListedHost((1,))}
        layout = RosterLayout(hosts, frozenset(("min-rank-start", "target-ranks")))
        window = WindowSettings(2, 2, can_exceed_target=True)
        rounds = replace(PAIR.rounds, max_ranks=4)
        a, _ = self.lose_b(replace(PAIR, window=window, rounds=rounds, launch=LaunchSettings(layout=layout)), "ab")
        self.join("b", 3)
        self.assertEqual((self.job.window.settings.min_rank_start, self.job.window.settings.target_ranks), (4, 4))
        self.assertEqual(self.send(a, Ready(0)), 4)
