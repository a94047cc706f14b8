"""Launchers of another job that have this job's endpoint and ID, and the innocent hosts that resemble them."""

from dataclasses import replace
from unittest.mock import Mock

from flodl_tw.core.close_reasons import LinkCloseReason
from flodl_tw.core.membership.ledger import Member
from flodl_tw.core.membership.window_policy import WindowSettings
from flodl_tw.core.run.settings import RoundSettings
from flodl_tw.core.wire.extensions import Departing, Ready
from flodl_tw.core.wire.refusals import RefusalCode
from tests.unit.core.run.nodes import NodeTestCase

ROUNDS = RoundSettings(max_restarts=3, max_backoff_secs=0)


class JobTestCase(NodeTestCase):
    def train(self, hosts, nnodes, rounds=ROUNDS, slurm_step="", **settings):
        self.start(*nnodes, rounds=rounds, **settings)
        self.options = replace(self.options, command_digest="first", slurm_step=slurm_step)
        self.members = [self.join(host) for host in hosts]
        self.assertEqual(self.advance(30), hosts)
        self.advance()
        return self.members

    def crash(self, member):
        self.job.rank_exited(member, member.accepted_from, 1)
        self.end_round()

    def lose(self, member):
        self.job.link_closed(member, LinkCloseReason.CLOSED)
        self.end_round()

    def end_round(self):
        self.advance()
        self.assertTrue(self.job.is_open)

    def restart(self):
        for member in list(self.job.barrier.stopping):
            self.job.handle_extension(member, Ready(self.job.rounds.number - 1))
        return self.advance(2)

    def assert_refused(self, outcome, code):
        self.assertIs(getattr(outcome, "code", None), code, outcome)

    def assert_admitted(self, outcome):
        self.assertIsInstance(outcome, Member)


class FixedSizeTests(JobTestCase):
    def test_restart_admits_no_spare(self):
        for hosts in ("a", "ab"):
            self.crash(self.train(hosts, (len(hosts),) * 2)[0])
            self.assert_refused(self.join("x"), RefusalCode.WINDOW_CLOSED)
            self.assertEqual(self.restart(), hosts)

    def test_backoff_admits_no_spare(self):
        (a,) = self.train("a", (1, 1), RoundSettings(max_restarts=3))
        self.crash(a)
        self.restart()
        self.advance()
        self.crash(a)
        self.job.handle_extension(a, Ready(1))
        self.assertEqual(self.advance(), "")
        self.assert_refused(self.join("x"), RefusalCode.WINDOW_CLOSED)

    def test_job_of_another_size_keeps_waiting_during_a_restart(self):
        self.crash(self.train("a", (1, 1))[0])
        self.assert_refused(self.join("x", nnodes=(2, 2)), RefusalCode.WINDOW_CLOSED)

    def test_job_that_asks_for_spares_gets_them_during_a_restart(self):
        for nnodes, rounds in (((1, 2), ROUNDS), ((2, 2), replace(ROUNDS, spare_ranks=1))):
            self.crash(self.train("ab", nnodes, rounds)[0])
            self.assertIn(self.join("x"), self.job.ledger.spares)

    def test_late_task_of_srun_is_a_spare_during_a_restart(self):
        self.crash(self.train("ab", (2, 2), expected_hosts=3)[0])
        self.assertIn(self.join("x"), self.job.ledger.spares)

    def test_only_one_launcher_gets_a_place_that_a_host_has_left(self):
        self.lose(self.train("ab", (2, 2))[1])
        self.assert_admitted(self.join("x"))
        self.assert_refused(self.join("y"), RefusalCode.WINDOW_CLOSED)
        self.assertEqual(self.restart(), "ax")

    def test_replacement_is_admitted_at_once_while_its_host_is_still_connected(self):
        for bar in (
            lambda member: self.job.handle_extension(member, Departing("SIGTERM")),
            lambda member: self.job.exclude(member.host, "slow", "127.0.0.1"),
            lambda member: self.job.start_outage(member, Mock(began_at=self.now)),
        ):
            a, b = self.train("ab", (2, 2))
            self.crash(a)
            bar(b)
            self.assert_admitted(self.join("x", command_digest="second"))
            self.advance()
            self.assertEqual([member.host for member in self.job.ledger.world()], ["a", "x"])

    def test_early_replacement_is_invited_to_retry(self):
        a, b = self.train("ab", (2, 2))
        self.crash(a)
        self.assertTrue(self.join("x").retry_secs)
        self.job.link_closed(b, LinkCloseReason.CLOSED)
        self.assert_admitted(self.join("x"))

    def test_duplicate_name_keeps_its_refusal(self):
        self.crash(self.train("ab", (2, 2))[0])
        self.assert_refused(self.join("b"), RefusalCode.DUPLICATE_HOST)

    def test_host_that_the_rank_multiple_needs_is_admitted(self):
        self.start(2, 2, rounds=RoundSettings(rank_multiple=2))
        self.join("a", 2)
        self.join("b", 1)
        self.assertEqual(self.advance(), "")
        self.join("c", 2)
        self.assertEqual(self.advance(), "aacc")


class EndingTests(JobTestCase):
    def finish(self, member):
        self.job.rank_exited(member, member.accepted_from, 0)
        self.advance()

    def test_no_launcher_becomes_a_spare_once_a_launch_node_has_finished(self):
        self.finish(self.train("ab", (1, 3))[0])
        self.assert_refused(self.join("x"), RefusalCode.WINDOW_CLOSED)

    def test_host_of_the_same_step_or_hostfile_still_does(self):
        self.finish(self.train("ab", (1, 2), slurm_step="5.0")[0])
        self.assert_admitted(self.join("x"))
        self.assert_admitted(self.join("y", command_digest="", slurm_step=""))

    def test_refused_launcher_still_replaces_a_host(self):
        a, b = self.train("ab", (2, 3))
        self.finish(a)
        self.join("x")
        self.lose(b)
        self.assert_admitted(self.join("x"))

    def test_no_launcher_takes_the_place_of_the_controllers_departing_host(self):
        (a,) = self.train("a", (1, 1))
        self.job.announce_controller_leaving()
        self.job.handle_extension(a, Departing("SIGTERM"))
        self.end_round()
        self.assert_refused(self.join("x"), RefusalCode.WINDOW_CLOSED)


class ArgumentTests(JobTestCase):
    def join_other(self, **options):
        return self.join("x", **{"command_digest": "second", **options})

    def insist(self, **options):
        """Try twice, as a launcher does, with a roll call in between."""
        self.assert_refused(self.join_other(**options), RefusalCode.WINDOW_CLOSED)
        self.advance(1)
        return self.join_other(**options)

    def test_other_arguments_at_a_full_job_are_another_job(self):
        for nnodes in ((2, 2), (1, 2)):
            for rounds in (ROUNDS, RoundSettings(max_restarts=0)):
                self.train("ab", nnodes, rounds)
                self.assert_refused(self.insist(), RefusalCode.OTHER_JOB)
                self.assertEqual((self.job.ledger.joined_hosts, self.job.rounds.list_replacements()), (2, []))

    def test_first_attempt_schedules_the_roll_call_even_without_restarts(self):
        self.train("ab", (1, 2), RoundSettings(max_restarts=0))
        self.job._schedule_evaluation = schedule = Mock()
        self.join_other()
        schedule.assert_called()

    def test_other_job_does_not_take_a_lost_place_or_fail_the_window(self):
        self.lose(self.train("ab", (2, 2), window=WindowSettings(max_rejects=1))[1])
        for host in "xy":
            refusal = self.join(host, command_digest="second", other_run=self.job.run_id)
            self.assert_refused(refusal, RefusalCode.OTHER_JOB)
        self.assertEqual((self.restart(), self.job.failure), ("", None))

    def test_verdict_does_not_apply_to_a_new_launcher_or_the_next_run(self):
        for other_run in ("", "an earlier run"):
            _, b = self.train("ab", (2, 2))
            self.insist()
            self.lose(b)
            self.assert_admitted(self.join_other(other_run=other_run))

    def test_other_job_is_no_spare_during_a_restart_and_is_recognized_afterward(self):
        a, _ = self.train("ab", (1, 2))
        self.job.rank_exited(a, 0, 1)
        self.assert_refused(self.join_other(), RefusalCode.WINDOW_CLOSED)
        self.end_round()
        self.assert_refused(self.join_other(), RefusalCode.WINDOW_CLOSED)
        self.assertEqual(self.restart(), "ab")
        self.assert_refused(self.insist(), RefusalCode.OTHER_JOB)

    def test_replacement_of_a_host_whose_death_is_not_known_yet_is_not_compared(self):
        _, b = self.train("ab", (2, 2))
        self.job.links[b].send_extension = Mock(side_effect=lambda _: self.job.links[b].send_extension.reset_mock())
        for _ in range(3):
            self.assertTrue(self.join_other().retry_secs)
            self.advance(1)
        self.lose(b)
        self.assert_admitted(self.join_other())

    def test_roll_call_for_an_earlier_launcher_of_that_name_does_not_count(self):
        self.train("ab", (2, 2))
        self.join("x")
        self.advance()
        self.assert_refused(self.join_other(), RefusalCode.WINDOW_CLOSED)

    def test_launcher_is_not_compared_while_the_job_lacks_a_host(self):
        self.train("ab", (2, 3))
        self.assert_admitted(self.join_other())
        _, b = self.train("ab", (1, 2))
        self.job.link_closed(b, LinkCloseReason.CLOSED)
        self.assert_admitted(self.join_other())

    def test_launcher_is_not_compared_with_one_member(self):
        self.train("a", (1, 1), replace(ROUNDS, spare_ranks=1))
        self.assert_admitted(self.join_other())

    def test_launcher_is_compared_only_while_all_members_agree(self):
        for digest in ("own", ""):
            self.start(1, 2)
            self.join("a", command_digest="first")
            odd = self.join("b", command_digest=digest)
            self.join("c", command_digest="first")
            spare = self.join_other()
            self.assert_admitted(spare)
            for member in (odd, spare):
                self.job.link_closed(member, LinkCloseReason.CLOSED)
            self.assertEqual(self.advance(), "ac")
            self.assert_refused(self.insist(), RefusalCode.OTHER_JOB)

    def test_only_a_task_of_another_slurm_step_is_compared(self):
        self.train("ab", (1, 2), slurm_step="5.0")
        self.assert_refused(self.insist(slurm_step="6.0"), RefusalCode.OTHER_JOB)
        self.assert_admitted(self.join_other())

    def test_host_without_a_digest_is_not_compared(self):
        self.train("ab", (1, 2))
        self.assert_admitted(self.join_other(command_digest=""))

    def test_other_id_is_named_first(self):
        self.train("ab", (1, 2))
        self.assert_refused(self.join_other(run_id="8"), RefusalCode.RUN_MISMATCH)

    def test_operators_size_decides_whether_the_job_is_full(self):
        sizes = {"window": WindowSettings(min_rank_start=2, target_ranks=2), "rounds": replace(ROUNDS, spare_ranks=1)}
        a, b = self.train("ab", (1, 8), **sizes)
        self.assert_refused(self.insist(), RefusalCode.OTHER_JOB)
        self.crash(a)
        self.assert_refused(self.join_other(), RefusalCode.WINDOW_CLOSED)
        self.job.link_closed(b, LinkCloseReason.CLOSED)
        self.assert_admitted(self.join_other())
