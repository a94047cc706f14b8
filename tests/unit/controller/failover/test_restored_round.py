"""A new controller's knowledge of the exits and decisions under its predecessor."""

from signal import SIGABRT
from unittest import TestCase

from twisted.internet.defer import succeed

from flodl_tw.core.failover.record import decode_record
from flodl_tw.core.wire.host_changes import Change, ChangeKind, HostChanges
from tests.support.repository import ROOT
from tests.unit.controller.failover.cluster import ClusterTestCase


class RestoredRoundTests(ClusterTestCase):
    def test_launch_node_that_finished_earlier_exits_with_the_last_node(self):
        self.start_controller()
        a, b = (self.add_host(name, nnodes=(2, 2)) for name in "ab")
        self.advance(1)
        a.exit(0, 0)
        self.advance(2)
        # This exit causes a save, which includes the first node's confirmation.
        b.exit(0)
        self.advance(1)
        self.restart_controller()
        self.assertIsNone(a.status)
        b.exit(0)
        self.advance(2)
        self.assertEqual((a.status, b.status, self.run_json()["phase"]), (0, 0, "done"))

    def test_host_that_finished_and_left_keeps_its_status(self):
        a, _ = self.train()
        a.exit(0, 0)
        self.advance(2)
        before = self.run_json()["members"][0]
        self.restart_controller()
        after = self.run_json()["members"][0]
        self.assertEqual(before, after)

    def test_fatal_exit_code_survives_a_failover_during_the_wait_for_evidence(self):
        a, b = self.train(fatal_exit_codes="3")
        b.is_frozen = True
        a.exit(3)
        self.advance(1)
        self.assertFalse(self.current.state.has_ended)
        self.crash()
        b.is_frozen = False
        self.restart_controller()
        self.advance(10)
        self.assertEqual((a.rounds, b.rounds, a.status, b.status), ([0], [0], 3, 1))
        self.assertIn("code 3 is in --fatal-exit-codes", self.current.failure)


class MachineFaultTests(ClusterTestCase):
    def break_gpu(self, host):
        """Make the host's first rank crash on a GPU that needs a reset."""
        reply = HostChanges((Change(ChangeKind.GPU_RESET, "0"),)).to_json()
        host.agent.workers.responder.handlers["changes"] = lambda request: succeed(reply)
        host.exit(-SIGABRT)

    def test_new_controller_asks_for_the_evidence_again(self):
        for options in ({"max_restarts": 0}, {"max_restarts": 1}):
            self.reset_cluster()
            a, b = self.train(**options)
            a.is_frozen = True
            self.break_gpu(b)
            self.advance(1)
            self.crash()
            a.is_frozen = False
            self.restart_controller()
            self.advance(2)
            state = self.current.state
            self.assertEqual((state.failure or state.ended_rounds[0].reason).detail, "GPU 0 on b needs a reset")
            self.assertIn("GPU 0 on b needs a reset", "".join(a.lines.output))

    def test_host_that_is_away_is_asked_when_it_returns(self):
        a, b = self.train()
        self.reset_link(b)
        self.advance(0.5)
        b.is_partitioned = True
        self.reset_link(b)
        self.break_gpu(b)
        a.exit(-SIGABRT)
        self.advance(1)
        b.is_partitioned = False
        self.advance(3)
        self.assertEqual(self.current.state.ended_rounds[0].reason.detail, "GPU 0 on b needs a reset")

    def test_new_controller_knows_the_hosts_with_a_broken_gpu(self):
        a, b = self.train()
        a.stop_secs = 5
        self.break_gpu(b)
        self.advance(1)
        self.restart_controller()
        self.assertEqual(self.current.state.broken_hosts, {"b"})


class OlderRecordTests(TestCase):
    def setUp(self):
        self.record = decode_record((ROOT / "tests/support/vectors/run-record-1.jsonl").read_bytes()).run

    def test_record_from_before_roll_calls_confirms_no_host(self):
        self.assertEqual([member.is_confirmed for member in self.record.members], [False, False])
