"""Hosts, constraints and refusals in ``run.json``."""

from __future__ import annotations

from dataclasses import replace

from flodl_tw.core.run.settings import OnLoss, RoundSettings
from flodl_tw.core.wire.extensions import CanRestart, Ready
from flodl_tw.core.wire.negotiation import JoinOptions
from flodl_tw.testing import ClockedController, make_hello
from flodl_tw.web.run_json import RunJson
from tests.support.in_memory import TOKEN, join_hosts, window
from tests.support.restarts import Cluster
from tests.support.web_views import RunJsonTestCase


class HostTests(RunJsonTestCase):
    def test_host_states_during_training(self) -> None:
        harness = ClockedController(window(target_ranks=8, on_loss=OnLoss.CONTINUE))
        peers = join_hosts(harness, 4, 2)
        harness.turn()
        self.assertEqual(self.state_of(harness, "h0"), ("training", "open"))
        for peer in peers:
            peer.messages()
        peers[0].send(peers[0].talk.encode_exit(0) + peers[0].talk.encode_exit(1))
        peers[1].send(peers[1].talk.encode_exit(2, -9))
        peers[2].reset()
        harness.turn()
        states = {host: self.state_of(harness, host) for host in ("h0", "h1", "h2", "h3")}
        self.assertEqual(
            states,
            {"h0": ("finished", "open"), "h1": ("failed", "open"), "h2": ("lost", "reset"), "h3": ("training", "open")},
        )
        actual = {each["host"]: each["exits"] for each in self.fetch(harness)["members"]}
        self.assertEqual(actual["h0"][1], {"rank": 1, "code": 0, "text": "code 0", "has_lost_peer": False})
        self.assertEqual(actual["h1"], [{"rank": 2, "code": -9, "text": "killed by SIGKILL", "has_lost_peer": False}])
        harness.controller.run.abort("enough", "10.0.0.1")
        harness.turn()
        self.assertEqual(self.state_of(harness, "h3"), ("aborted", "aborted"))

    def test_joined_and_spare_host_states(self) -> None:
        settings = replace(window(target_ranks=2), rounds=RoundSettings(max_restarts=1, spare_ranks=1))
        harness = ClockedController(settings)
        join_hosts(harness, 1)
        self.assertEqual(self.state_of(harness, "h0"), ("in", "open"))
        peers = [harness.dial("10.0.0.8"), harness.dial("10.0.0.9")]
        for number, peer in enumerate(peers):
            peer.join(host=f"late{number}")
            harness.turn()
        self.assertEqual(self.state_of(harness, "late1"), ("spare", "open"))

    def test_departing_host_is_not_said_to_prepare(self):
        harness = Cluster("ab").play("depart:a").harness
        self.assertIn("host 'a' to stop", self.fetch(harness)["window"]["blocking_on"])

    def test_wait_counts_nodes_as_the_console_does(self):
        harness = ClockedController(window())
        peer = harness.dial()
        peer.send(peer.talk.hello(make_hello("a", 4), JoinOptions(nnodes=(3, 3))))
        harness.turn()
        self.assertIn("waiting for 2 of 3 nodes, ", self.fetch(harness)["window"]["blocking_on"])

    def test_stopping_hosts_block_the_next_round(self) -> None:
        settings = replace(window(target_ranks=2), rounds=RoundSettings(max_restarts=1))
        harness = ClockedController(settings)
        peers = join_hosts(harness, 2)
        harness.turn()
        for peer in peers:
            peer.messages()
            peer.send(peer.talk.encode_extension(CanRestart()))
        peers[0].reset()
        harness.turn()
        self.assertEqual(self.state_of(harness, "h1"), ("getting-ready", "open"))
        self.assertRegex(self.fetch(harness)["window"]["blocking_on"], "'h1' to finish the previous round and prepare")
        peers[1].send(peers[1].talk.encode_extension(Ready(0)))
        self.assertEqual(self.state_of(harness, "h1"), ("in", "open"))

    def test_constraints_include_their_setter(self) -> None:
        harness = ClockedController(replace(window(min_rank_start=9), dataset_sig=bytes(32)))
        for number in range(2):
            harness.dial().join(host=f"h{number}", nccl_version=(2, 23, number))
        facts = {each.pop("fact"): each for each in self.fetch(harness)["facts"]}
        self.assertEqual(facts["NCCL version"], {"expected": "2.23", "set_by": "h0", "set_by_host": True, "stated": 2})
        self.assertEqual(facts["GPU vendor"], {"expected": "NVIDIA", "set_by": "h0", "set_by_host": True, "stated": 2})
        signature = {"expected": "00000000…", "set_by": "the operator", "set_by_host": False, "stated": 2}
        self.assertEqual(facts["dataset signature"], signature)
        self.assertEqual(facts["run id"], {"expected": None, "set_by": None, "set_by_host": False, "stated": 0})

    def test_idle_window_reports_time_since_the_last_join(self) -> None:
        harness = ClockedController(window(min_rank_start=9))
        harness.clock.advance(100)
        join_hosts(harness, 2)
        tag = RunJson(harness.controller, harness.front).etag
        harness.clock.advance(59)
        self.assertTrue(self.fetch(harness)["window"]["blocking_on"].endswith(" s left"))
        self.assertEqual(RunJson(harness.controller, harness.front).etag, tag)
        harness.clock.advance(61)
        self.assertIn(" 2 min", self.fetch(harness)["window"]["blocking_on"])
        self.assertNotEqual(RunJson(harness.controller, harness.front).etag, tag)

    def test_refused_host_is_listed_until_it_joins(self) -> None:
        harness = ClockedController(window(min_rank_start=9), token=TOKEN)
        tokenless = harness.dial()
        tokenless.send(tokenless.talk.hello(make_hello("none")))
        bad = harness.dial(token=TOKEN)
        bad.join(host="bad\n", devices=0)
        fixed = harness.dial(token=TOKEN)
        fixed.join(host="fixed", devices=0)
        actual = self.fetch(harness)
        self.assertRegex(actual["window"]["blocking_on"], "'fixed'[^;]*no-devices")
        self.assertEqual([each["host"] for each in actual["refusals"]], ["fixed", r"bad\n"])
        harness.dial(token=TOKEN).join(host="fixed")
        actual = self.fetch(harness)
        self.assertNotIn("fixed", actual["window"]["blocking_on"])
        self.assertRegex(actual["window"]["blocking_on"], r"'bad\\n'.*bad-host; 1 .*no token")
