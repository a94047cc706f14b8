"""Sessions whose host, run or controller is stopping."""

from signal import SIGTERM

from flodl_tw.agent.control.resumable_link import Reconnection
from tests.unit.controller.failover.cluster import FENCE, LEASE, ClusterTestCase


class ControllerChangeTests(ClusterTestCase):
    def test_stopping_controller_saves_pending_changes_and_keeps_the_ranks_running(self):
        a, b = self.train()
        self.current.exclude("bad", "ECC errors", "here")
        stopped = self.process.server.stopService()
        self.advance(3)
        self.successResultOf(stopped)
        self.assertEqual((list(self.record.quarantine), self.count("host-away")), (["bad"], 0))
        self.assertEqual(self.process.clock.getDelayedCalls(), [])
        self.assertEqual((len(a.alive), len(b.alive)), (2, 2))

    def test_agent_takes_no_lease_from_an_outdated_controller_that_accepts_it(self):
        a, _ = self.train()
        first_epoch = self.stored
        self.restart_controller()
        self.restart_controller()
        # Hide the agent's epoch, so that the controller cannot refuse it.
        resume = Reconnection.resume
        self.patch(Reconnection, "resume", lambda connection, client, epoch, now: resume(connection, client, 1, now))
        self.stored, resumed = first_epoch, self.count("host-resumed")
        self.restart_controller()
        self.assertGreater(self.count("host-resumed"), resumed)
        self.advance(LEASE)
        self.assertEqual(a.alive, [])

    def test_spare_without_a_session_is_not_restored(self):
        self.train(spare_ranks=4)
        self.add_host("plain", own_store=False)
        self.add_host("resumable")
        self.advance(1)
        self.assertEqual(len(self.record.run.waiting), 2)
        self.restart_controller()
        self.assertEqual([member.host for member in self.current.ledger.spares], ["resumable"])


class ResumableEndingTests(ClusterTestCase):
    def release_unreachable_host(self):
        """Confirm that the first host has finished, without letting it know."""
        a, b = self.train()
        b.is_frozen = True
        a.exit(0, 0)
        self.advance(1)
        a.is_partitioned, b.is_frozen = True, False
        self.advance(1)
        self.assertEqual(([member.host for member in self.current.round.finished], a.status), (["a"], None))
        return a, b

    def test_finished_host_keeps_its_result_if_the_run_then_fails(self):
        a, b = self.release_unreachable_host()
        self.current.abort("test", "here")
        self.advance(1)
        self.reset_link(a)
        a.is_partitioned = False
        self.advance(3)
        self.assertEqual((a.status, b.status), (0, 1))

    def test_expired_lease_of_a_finished_host_does_not_fail_the_round(self):
        _, b = self.release_unreachable_host()
        self.current.links[self.current.ledger.member("a")].handle_expired_lease()
        b.exit(0, 0)
        self.advance(FENCE)
        self.assertEqual((b.status, self.current.phase.value), (0, "done"))

    def test_host_that_reconnects_to_repeat_its_goodbye_does_not_return_to_the_run(self):
        self.train(spare_ranks=2)
        spare = self.add_host("spare")
        self.advance(1)
        self.is_disk_hung = True
        spare.agent.handle_signal(SIGTERM)
        self.advance(0.5)
        self.reset_link(spare)
        self.advance(1)
        self.is_disk_hung = False
        self.advance(3)
        self.assertEqual((spare.status, self.count("host-resumed")), (143, 0))
        self.assertEqual([session.host for session in self.record.sessions], ["a", "b"])


class UnresumableEndingTests(ClusterTestCase):
    """The first host has a session, but no lease, because the second cannot resume."""

    def setUp(self):
        super().setUp()
        self.start_controller()
        self.a, self.b = self.add_host("a"), self.add_host("b", own_store=False)
        self.advance(1)

    def test_abort_does_not_wait_for_the_disk(self):
        self.is_disk_hung = True
        self.a.stop_secs = 0
        self.current.abort("bad data", "here")
        self.advance(0.5)
        self.assertEqual(self.a.alive, [])
        self.advance(3)
        self.assertEqual((self.a.status, self.b.status), (1, 1))

    def test_session_ends_with_its_connection(self):
        self.reset_link(self.a)
        self.advance(1)
        self.assertEqual((self.process.server.controller.sessions.sessions, self.count("host-away")), ({}, 0))
        replacement = self.add_host("c")
        self.advance(FENCE)
        self.assertEqual((self.a.status, self.b.rounds, replacement.rounds), (1, [0, 1], [1]))
