"""The faults that the docstring of ``core.failover`` lists."""

from __future__ import annotations

import errno
from signal import SIGTERM
from types import SimpleNamespace
from typing import Any

from flodl_tw.agent.round.progress_reporter import ProgressReporter
from flodl_tw.controller import failover
from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.failover.session import HostSession
from flodl_tw.core.wire.extensions import Departing, Ready, encode_extension
from flodl_tw.core.wire.framing import JOIN_MAGIC, Frame, FrameKind, frame_tag
from flodl_tw.core.wire.progress import encode_progress
from flodl_tw.core.wire.refusals import Refusal, RefusalCode
from flodl_tw.core.wire.resume import Numbered, Resume
from flodl_tw.testing.memory import FakeDial
from flodl_tw.web.actions import abort_run
from tests.support.in_memory import TOKEN
from tests.unit.controller.failover.cluster import FENCE, GRACE, LEASE, ClusterTestCase, Host
from tests.unit.core.run.reporting import sample


class FaultTestCase(ClusterTestCase):
    def assert_training(self, rounds: list[int], *hosts: Host, restarts: int = 0) -> None:
        self.assertEqual([(host.rounds, len(host.alive)) for host in hosts], [(rounds, 2)] * len(hosts))
        run = self.run_json()
        self.assertEqual((run["phase"], run["restarts"], run["failover"]["away"]), ("training", restarts, []))
        self.assertEqual(hosts[0].alive[0].world, (run["run_id"], run["round"]))

    def get_session(self, host: str) -> HostSession:
        return next(self.current.links[member] for member in self.current.links if member.host == host)


class ShortOutageTests(FaultTestCase):
    def test_link_reset(self) -> None:
        a, b = self.train()
        writes = self.writes
        self.reset_link(a)
        self.advance(0.5)
        self.assertRegex(self.run_json()["headline"], "^host a: disconnected.*resume")
        self.advance(3 * LEASE)
        self.assert_training([0], a, b)
        self.assertEqual((self.count("host-away"), self.count("host-resumed"), self.writes), (1, 1, writes))

    def test_connection_that_goes_silent_is_replaced(self) -> None:
        a, b = self.train()
        del self.wires[0]
        self.advance(2 * LEASE)
        self.assert_training([0], a, b)

    def test_controller_killed_and_token_rotated(self) -> None:
        a, b = self.train()
        digest = self.current.round.world.receipt
        self.crash()
        self.advance(LEASE - 5)
        self.start_controller(token=bytes(range(1, 17)))
        self.advance(2 * LEASE)
        self.assert_training([0], a, b)
        self.assertEqual((self.current.round.world.receipt, self.count("run-resumed")), (digest, 1))
        numbers = [event.seq for event in self.events]
        self.assertEqual(numbers, sorted(set(numbers)))
        self.assertEqual(self.process.server.controller.journal.since(3)[0].payload.NAME, "run-resumed")
        self.assertNotIn(TOKEN.hex().encode(), self.stored)

    def test_upgrade_keeps_the_budget_the_quarantine_and_the_current_lease(self) -> None:
        a, b = self.train()
        a.exit(1)
        self.advance(3)
        self.current.exclude("bad", "ECC errors", "here")
        stopped = self.process.server.stopService()
        self.advance(3)
        self.successResultOf(stopped)
        self.restart_controller(resume_timeout=60)
        self.assert_training([0, 1], a, b, restarts=1)
        self.assertEqual((self.current.rounds.restarts_left, list(self.current.window.quarantine)), (2, ["bad"]))
        self.assertEqual(self.get_session("a").state.lease_secs, LEASE)
        b.exit(1)
        self.advance(3)
        self.crash()
        self.advance(50)
        self.restart_controller()
        self.assert_training([0, 1, 2], a, b, restarts=2)

    def test_crash_while_assignments_are_sent(self) -> None:
        self.start_controller()
        self.is_disk_hung = True
        a, b = self.add_host("a"), self.add_host("b")
        self.advance(1)
        # Crash after two heartbeat replies, the write and the first host's two frames.
        self.is_disk_hung, self.crash_at = False, self.crash_points + 10
        self.advance(0.5)
        self.assertEqual((a.rounds, b.rounds), ([0], []))
        self.restart_controller()
        self.assert_training([0], a, b)

    def test_new_world_does_not_wait_for_the_pause_between_saves(self) -> None:
        self.patch(failover, "HOSTS_PER_PAUSE", 1)
        self.patch(failover, "PAUSE_SECS", 3600)
        self.patch(failover, "MAX_PAUSE_SECS", 3600)
        a, b = self.train()
        a.exit(1)
        self.advance(3)
        self.assertEqual((a.rounds, b.rounds), ([0, 1], [0, 1]))

    def test_crash_before_the_first_world(self) -> None:
        self.start_controller()
        a, first_id = self.add_host("a"), self.current.run_id
        self.advance(1)
        self.assertIsNone(self.run_json()["failover"]["resumable"])
        self.restart_controller()
        b = self.add_host("b")
        self.advance(1)
        self.assert_training([0], a, b)
        self.assertNotEqual(self.current.run_id, first_id)

    def test_rank_fails_during_the_outage(self) -> None:
        a, b = self.train(resume_timeout=120)
        self.crash()
        a.ranks[0].stderr_tail = b"out of memory"
        a.exit(3, 3)
        self.advance(70)
        self.restart_controller()
        self.advance(2)
        self.assert_training([0, 1], a, b, restarts=1)
        self.assertRegex(str(self.current.state.first_restart_cause), "code 3 .*out of memory")

    def test_ranks_finish_during_the_outage(self) -> None:
        a, b = self.train()
        a.exit(0, 0)
        b.exit(0)
        self.advance(1)
        self.crash()
        b.exit(0)
        self.advance(3 * LEASE)
        self.assertEqual((a.status, b.status), (0, None))
        self.restart_controller()
        self.assertEqual((b.status, self.current.phase.value, self.count("rank-exited")), (0, "done", 4))
        self.restart_controller()
        self.assertEqual([run["phase"] for run in self.run_json()["previous"]], ["done"])

    def test_spare_joins_again_and_nnodes_is_kept(self) -> None:
        self.start_controller(min_rank_start=None, target_ranks=None, spare_ranks=2)
        a, b, _ = (self.add_host(name, nnodes=(2, 2)) for name in "abc")
        self.advance(1)
        self.restart_controller()
        self.assert_training([0], a, b)
        self.assertEqual(self.run_json()["waiting"], [{"host": "c", "ranks": 2}])

    def test_next_round_can_have_a_much_shorter_lease(self) -> None:
        a, b = self.train(resume_timeout=600)
        self.restart_controller(resume_timeout=5)
        self.advance(2)
        a.exit(1)
        self.advance(20)
        self.assert_training([0, 1], a, b, restarts=1)

    def test_unanswered_resume_is_retried(self) -> None:
        a, b = self.train()
        self.reset_link(a)
        silence = self.patch(type(self.get_session("a").connection), "_handle_resume", lambda *args: None)
        self.advance(2)
        silence.restore()
        self.advance(LEASE)
        self.assert_training([0], a, b)

    def test_corrupt_frame_from_the_controller_costs_only_a_reconnection(self) -> None:
        a, b = self.train()
        self.wires[0].near.protocol.dataReceived(b"noise")
        self.advance(2)
        self.assertEqual(self.count("host-resumed"), 1)
        self.assert_training([0], a, b)

    def test_frame_under_another_key_ends_the_connection(self) -> None:
        for message in (Departing("SIGTERM"), Numbered(1)):
            self.reset_cluster()
            self.train()
            controller_end = self.wires[0].far
            controller_end.protocol.dataReceived(encode_extension(bytes(16), 4, message))
            self.advance(1)
            self.assertEqual((self.count("host-departing"), bool(controller_end.lost)), (0, True))

    def test_time_away_does_not_count_as_a_hang(self) -> None:
        self.patch(ProgressReporter, "handle", lambda *args: None)
        a, b = self.train(resume_timeout=60, hang_timeout=10)

        def report(secs: int, collectives: int) -> None:
            for _ in range(secs):
                payload = encode_progress(0, int(self.now), 0, collectives, [sample(1)] * 2)
                for host in (a, b):
                    host.agent.workers.link.send_progress(payload)
                self.advance(1)

        report(3, 1)
        a.is_partitioned = True
        self.wires[0].far.lose(ConnectionError())
        report(30, 0)
        a.is_partitioned = False
        self.crash()
        report(15, 0)
        self.restart_controller()
        report(5, 0)
        self.assert_training([0], a, b)
        report(15, 0)
        self.assertIs(self.current.state.first_restart_cause.kind, FailureKind.HANG)

    def test_abort_of_a_resumed_run_says_that_a_host_is_away(self) -> None:
        a, _ = self.train()
        a.is_partitioned = True
        self.restart_controller()
        self.advance(3)
        self.assertEqual(abort_run(self.current, "here", b"")["disconnected_hosts"], 1)
        summary = self.process.server.controller.sessions.view(self.current)["summary"]
        self.assertRegex(summary, "^the run has ended; waiting for")

    def test_abort_reaches_a_host_that_was_away(self) -> None:
        a, b = self.train()
        a.is_partitioned = True
        self.current.abort("wrong data", "here")
        self.advance(2)
        self.restart_controller()
        a.is_partitioned = False
        self.advance(4)
        self.assertEqual([host.outcome.text[-10:] for host in (a, b)], ["wrong data"] * 2)
        self.assertEqual(self.record.sessions, ())


class LongOutageTests(FaultTestCase):
    def test_controller_away_beyond_the_lease(self) -> None:
        a, b = self.train()
        self.crash()
        self.advance(LEASE + 1)
        self.assertEqual(a.alive + b.alive, [])
        self.advance(60)
        self.restart_controller()
        self.assert_training([0, 1], a, b, restarts=1)
        self.assertIs(self.current.state.first_restart_cause.kind, FailureKind.LEASE_EXPIRED)
        self.assertIsNone(self.current.state.history.suspect)

    def test_job_suspended_beyond_the_lease_restarts_with_its_hosts(self) -> None:
        a, b = self.train()
        self.now += 1000
        self.process.clock.advance(1000)
        self.advance(5)
        self.assert_training([0, 1], a, b, restarts=1)

    def test_finished_host_that_lingers_is_disconnected(self) -> None:
        a, b = self.train()
        cleanup = self.patch(a.children, "all_gone", lambda: None)
        a.exit(0, 0)
        b.exit(0, 0)
        self.advance(1)
        self.crash()
        self.advance(LEASE)
        self.restart_controller()
        self.advance(61)
        cleanup.restore()
        a.children.all_gone()
        self.assertEqual(self.current.phase.value, "done")

    def test_session_that_the_run_finishes_tells_its_host_to_succeed(self) -> None:
        self.train(spare_ranks=2)
        spare = self.add_host("s")
        self.advance(1)
        self.current.links[self.current.ledger.member("s")].finish()
        self.advance(1)
        self.assertEqual(spare.status, 0)

    def test_unreported_ranks_never_count_as_done(self) -> None:
        a, b = self.train(join_timeout=10, max_join_timeout=10, max_restarts=0)
        self.crash()
        a.exit(0, 0)
        self.advance(LEASE + 13)
        self.assertEqual((a.status, b.status), (1, 1))
        self.restart_controller()
        self.advance(LEASE)
        self.assertEqual(self.current.phase.value, "failed")

    def test_ranks_end_with_the_lease_if_the_record_is_unavailable(self) -> None:
        for case in ("lost", "outdated", "rollback"):
            self.reset_cluster()
            a, _ = self.train()
            first_epoch = self.stored
            self.restart_controller()
            self.restart_controller()
            self.stored = None if case == "lost" else first_epoch
            self.restart_controller(resume_timeout=0 if case == "rollback" else LEASE)
            self.advance(LEASE - 5)
            self.assertEqual((len(a.alive), self.count("host-resumed")), (2, 4), case)
            self.advance(3)
            self.assertFalse(a.ranks[0].running, case)


class FenceTests(FaultTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.a, self.b = self.train(spare_ranks=2)
        self.a.stop_secs = 1000
        self.spare = self.add_host("spare")
        self.advance(1)

    def assert_replaced_after(self, secs: float) -> None:
        self.advance(secs - 2)
        self.assertEqual((self.a.alive, self.spare.rounds), ([], []))
        run = self.run_json()
        self.assertEqual(run["failover"]["fenced"], ["a"])
        self.assertIn("host 'a' to stop", run["headline"])
        self.advance(3)
        self.assert_training([1], self.spare, restarts=1)

    def test_partitioned_host(self) -> None:
        self.a.is_partitioned = True
        self.assert_replaced_after(FENCE)

    def test_frozen_agent(self) -> None:
        self.a.is_frozen = True
        self.assert_replaced_after(FENCE)

    def test_killed_agent_is_blamed_for_its_peers_errors(self) -> None:
        self.a.is_frozen = True
        self.a.terminate()
        self.reset_link(self.a)
        self.b.ranks[0].stderr_tail = b"Connection closed by peer"
        self.b.exit(1)
        self.assert_replaced_after(FENCE)
        self.assertEqual(self.current.state.first_restart_cause.host, "a")

    def test_crash_between_rounds_restarts_the_fence(self) -> None:
        self.a.is_partitioned = True
        self.advance(LEASE + 3)
        self.restart_controller()
        self.assert_replaced_after(FENCE - 2)

    def test_protocol_error_keeps_the_fence(self) -> None:
        self.a.agent.workers.link.send_extension(Ready(7))
        self.a.is_frozen = True
        self.assert_replaced_after(FENCE)

    def test_lost_host_that_resumes_late_lifts_its_fence(self) -> None:
        self.a.is_frozen, self.a.stop_secs = True, 1
        self.advance(LEASE + 3)
        self.a.is_frozen = False
        self.advance(2)
        self.assertEqual(self.run_json()["waiting"], [{"host": "a", "ranks": 2}])
        self.assertEqual(self.count("rank-exited"), 0)
        self.assert_training([1], self.spare, restarts=1)

    def test_assignment_that_is_read_too_late_starts_no_ranks(self) -> None:
        self.b.agent.handle_signal(SIGTERM)
        # The spare passes its check while the other hosts stop their ranks.
        self.advance(0.5)
        self.spare.is_frozen = True
        self.advance(GRACE + 2)
        self.add_host("late")
        self.advance(FENCE + 1)
        self.spare.is_frozen = False
        self.advance(3)
        self.assertEqual((self.a.rounds, self.spare.rounds), ([0, 1, 2], []))

    def test_signalled_agent_confirms_across_a_crash(self) -> None:
        self.a.agent.handle_signal(SIGTERM)
        self.advance(1)
        self.restart_controller()
        self.advance(GRACE - 3)
        self.assertEqual(self.a.status, 143)
        self.assert_training([1], self.spare, restarts=1)

    def test_evicted_host_is_fenced(self) -> None:
        self.patch(self.a.children, "stop", lambda **kwargs: None)
        self.b.exit(1)
        self.advance(GRACE + 31)
        self.assertEqual(self.count("host-given-up"), 1)
        self.a.is_frozen = True
        self.assert_replaced_after(FENCE - 0.5)

    def test_fence_extends_to_the_next_run(self) -> None:
        self.restart_controller(after_run="rearm")
        self.a.is_frozen = True
        self.reset_link(self.a)
        self.advance(0.5)
        self.current.abort("enough", "here")
        self.advance(LEASE + 1)
        c, d = self.add_host("c"), self.add_host("d")
        self.advance(GRACE)
        self.assertEqual(c.rounds, [])
        self.advance(5)
        self.assert_training([0], c, d)


class DiskTests(FaultTestCase):
    def check_outage(self, reason: str) -> None:
        a, b = self.hosts
        self.current.restart("test", "here")
        self.reset_link(a)
        self.advance(60)
        self.assertEqual((len(a.alive), b.rounds, self.count("host-resumed")), (2, [0], 1))
        self.assertIn(reason, self.run_json()["troubles"][0]["what"])
        self.is_disk_hung, self.disk_error = False, None
        self.advance(4)
        self.assert_training([0, 1], a, b)
        self.assertEqual(self.run_json()["troubles"], [])

    def test_full_disk(self) -> None:
        self.train()
        self.disk_error = OSError(errno.ENOSPC, "No space left on device")
        self.check_outage("No space left")

    def test_hung_disk(self) -> None:
        self.train()
        self.is_disk_hung = True
        self.check_outage("not responding")

    def test_goodbye_is_acknowledged_only_after_the_write(self) -> None:
        a, _ = self.train()
        self.is_disk_hung = True
        a.exit(0, 0)
        self.advance(1)
        self.reset_link(a)
        self.advance(3)
        self.assertIsNone(a.status)
        self.is_disk_hung = False
        self.advance(1)
        self.assertEqual((a.status, self.count("rank-exited")), (0, 2))

    def test_abort_needs_no_disk(self) -> None:
        a, b = self.train()
        self.is_disk_hung = True
        self.current.abort("enough", "here")
        self.advance(6)
        self.assertEqual((a.status, b.status), (1, 1))


class AuthenticationTests(FaultTestCase):
    def test_replayed_or_forged_resume_leaves_the_live_link_untouched(self) -> None:
        a, b = self.train()
        self.reset_link(a)
        self.advance(2)
        session = self.get_session("a")
        connection = session.connection
        with_token = JOIN_MAGIC + encode_extension(TOKEN, 4, Resume(session.id, "00" * 16, 0, 1))
        target: Any = self.process.server
        target.clock = self.process.clock
        for data in (self.wires[-1].recording, with_token):
            dial = FakeDial(target)
            dial.send(data)
            self.advance(1)
            self.assertTrue(dial.closed)
        self.assertIs(session.connection, connection)
        self.assertEqual(self.run_json()["connections"]["ended"], {"resume-refused": 2})
        self.assert_training([0], a, b)

    def test_client_certificate_is_checked_again(self) -> None:
        a, _ = self.train()
        refusal = Refusal(RefusalCode.BAD_HOST, "the certificate names another host", "replace it")
        self.process.server.front.routes[JOIN_MAGIC].tls = SimpleNamespace(check_host_certificate=lambda *_: refusal)
        self.reset_link(a)
        self.advance(3)
        self.assertEqual(self.run_json()["failover"]["away"], ["a"])

    def test_each_connection_has_its_own_key(self) -> None:
        a, _ = self.train()
        frame = Frame(4, FrameKind.PREAMBLE, frame_tag(a.agent.workers.link.talk.salt, FrameKind.PREAMBLE, b""), b"")
        self.assertTrue(self.get_session("a").verify_frame(frame))
        self.reset_link(a)
        self.advance(2)
        self.assertFalse(self.get_session("a").verify_frame(frame))


class UnresumableTests(FaultTestCase):
    def test_host_without_its_own_store_is_named_and_the_round_behaves_as_usual(self) -> None:
        self.start_controller()
        a, b = self.add_host("a"), self.add_host("b", own_store=False)
        self.advance(1)
        self.assertIn("not resumable: host 'b' must", self.run_json()["failover"]["summary"])
        a.exit(1)
        self.advance(3)
        self.assert_training([0, 1], a, b, restarts=1)
        self.assertEqual((self.record.run, self.count("cannot-resume")), (None, 2))
        self.crash()
        self.advance(2)
        self.assertEqual((a.status, b.status), (1, 1))

    def test_tunnel_to_rank_0_is_named(self) -> None:
        self.start_controller()
        self.add_host("a")
        self.advance(1)
        self.get_session("a").connection.peeker.tunnel_address = ("127.0.0.1", 1)
        self.add_host("b")
        self.advance(1)
        self.assertIn("host 'a' has rank 0", self.run_json()["failover"]["blocker"])

    def test_without_the_option_a_reset_ends_the_round_and_nothing_is_written(self) -> None:
        a, b = self.train(resume_timeout=0, max_restarts=0)
        self.reset_link(a)
        self.advance(3)
        self.assertEqual((a.status, b.status, self.writes, self.run_json()["failover"]), (1, 1, 0, None))

    def test_without_the_option_a_frozen_agents_ranks_stop(self) -> None:
        a, _ = self.train(resume_timeout=0)
        self.advance(60)
        a.is_frozen = True
        self.advance(30)
        self.assertEqual((len(a.alive), self.count("host-lost")), (2, 1))
        self.advance(2)
        self.assertEqual(a.alive, [])

    def test_stopping_agent_exits_only_after_its_last_report_is_sent(self) -> None:
        a, _ = self.train(resume_timeout=0)
        transport = self.wires[0].near
        transport.reads = False
        a.agent.handle_signal(SIGTERM)
        a.exit(1, 1)
        self.advance(1)
        self.assertEqual((transport.disconnecting, a.status), (True, None))
        transport.lose(ConnectionError())
        self.assertEqual(a.status, 143)
