"""Restarts, health checks, departures, hangs and root causes, each over a plain and a resumable link."""

import math
from signal import SIGHUP, SIGKILL, SIGTERM, SIGUSR1

from twisted.internet.defer import Deferred

from flodl_tw.agent.round.progress_reporter import ProgressReporter
from flodl_tw.core.diagnosis.failure import FailureKind
from flodl_tw.core.run.restart_policy import RestartPolicy
from flodl_tw.core.run.round import Round
from flodl_tw.core.wire.progress import encode_progress
from tests.simulation import faults
from tests.simulation.machines import Node
from tests.simulation.scenario import ScenarioTestCase
from tests.unit.controller.failover.cluster import GRACE, LEASE
from tests.unit.core.run.reporting import sample

SILENT = "flodl-tw: a has not responded for 9 s; waiting for it"


async def _answer(value):
    return value


class Scenarios:
    def test_rank_that_saves_before_its_agent_is_signalled_has_not_finished(self):
        (a,) = self.start([1], {"max-restarts": 0}, on_term="saves")
        a.terminate(math.inf)
        faults.signal_agent(self, a, 0.1)
        self.assert_statuses(143)
        self.assertIsNotNone(self.ending.failure)

    def test_rank_that_dies_before_its_agent_is_signalled_is_a_preemption(self):
        a, _, _ = self.start(options={"max-restarts": 0, "max-preemptions": 1}, spares=[1], on_peer_loss="raises")
        a.terminate(math.inf)
        faults.signal_agent(self, a, 0.1)
        self.assert_statuses(143, 0, 0)

    def test_failed_save_is_reported_and_costs_no_restart(self):
        a, b = self.start(options={"max-restarts": 1}, on_term="shares")
        a.stop_secs = b.stop_secs = 3
        controller = self.process.server.controller
        controller.run.restart("new code", "here")
        self.run_for(1)
        b.ranks[0].code = -SIGKILL
        self.assert_statuses(0, 0)
        self.assertEqual([each.rank_count for each in controller.build_report().rounds[0].stop_failures], [1])

    def test_one_preemption_costs_one_restart(self):
        a, _, _ = self.start(options={"max-restarts": 1}, spares=[1], on_peer_loss="raises")
        a.terminate(math.inf)
        a.is_frozen = True
        self.later(0.05, setattr, a, "is_frozen", False)
        faults.signal_agent(self, a, 0.1)
        self.assert_statuses(143, 0, 0)

    def test_round_can_end_before_a_host_has_read_its_assignment(self):
        a, b = self.start(secs=0)
        self.run_until(lambda: self.count("world-forms"))
        b.is_frozen = True
        self.later(1, faults.crash_rank, self, a)
        self.later(2, setattr, b, "is_frozen", False)
        self.assert_statuses(0, 0)

    def test_nodes_of_different_sizes_meet_the_rank_multiple(self):
        a, b, c = self.start([3, 3, 2], {"rank-multiple": 2, "rejoin-timeout": 1}, nnodes=(1, 3))
        faults.signal_agent(self, b)
        self.assert_statuses(0, 143, 0)
        self.assertEqual((len(a.ranks), len(c.ranks)), (3, 4))

    def test_host_is_not_quarantined_if_too_few_nodes_would_remain(self):
        a, _, _ = self.start(options={"rank-multiple": 2}, nnodes=(2, 2), spares=[2])
        for _ in range(2):
            faults.crash_rank(self, a)
            self.run_for(5)
        self.assert_statuses(0, 0, 0)

    def test_large_node_stands_by_if_the_small_ones_are_needed(self):
        a, _, _ = self.start([2, 1, 1], {"rank-multiple": 3, "rejoin-timeout": 1}, nnodes=(3, 4))
        self.add("d")
        self.assert_statuses(0, 0, 0, 0)
        self.assertEqual(a.ranks, [])

    def test_peer_of_a_preempted_host_fails_without_restarts(self):
        a, _ = self.start(options={"max-restarts": 0}, on_term="shares")
        a.stop_secs = 2
        faults.signal_agent(self, a)
        self.assert_statuses(143, 1)

    def test_peers_of_a_killed_agent_restart_after_its_ranks_have_saved(self):
        a, b, _ = self.start(spares=[1], on_term="shares")
        a.stop_secs = GRACE - 1
        faults.kill_agent(self, a)
        self.assert_statuses(None, 0, 0)
        self.assertEqual(len(b.ranks), 2)

    def test_early_finisher_exits_with_the_jobs_result_only_under_launch(self):
        for fields, status in (({}, 0), ({"nnodes": (2, 2)}, 1)):
            _, b = self.start(options={"max-restarts": 0}, work_secs=5, **fields)
            b.finish_secs = 100
            self.run_for(5)
            faults.crash_rank(self, b)
            self.assert_statuses(status, 3)

    def test_launch_node_that_finished_early_takes_part_in_a_restart(self):
        a, b = self.start(work_secs=5, nnodes=(2, 2))
        b.finish_secs = 2 * LEASE
        self.run_for(LEASE + 5)
        faults.crash_rank(self, b)
        self.assert_statuses(0, 0)
        self.assertEqual(len(a.ranks), 2)

    def test_slow_health_check_keeps_its_host(self):
        a, _ = self.start(health_secs=GRACE + 40)
        faults.crash_rank(self, a)
        self.assert_statuses(0, 0)

    def test_abort_interrupts_a_health_check(self):
        a, _ = self.start(health_secs=50)
        faults.crash_rank(self, a)
        self.later(2, faults.abort_run, self, a)
        self.assert_statuses(1, 1)

    def test_unhealthy_host_is_replaced(self):
        a, _, _ = self.start(spares=[1], health_secs=1)
        faults.fail_health_check(self, a)
        self.assert_statuses(1, 0, 0)

    def test_unhealthy_spare_makes_way_for_the_next_without_a_restart(self):
        a, _, _ = self.start(options={"max-restarts": 1, "spare-ranks": 2}, spares=[1], health_secs=1)
        bad, good = self.hosts[-1], self.add("good")
        bad.is_unhealthy = True
        faults.signal_agent(self, a)
        self.assert_statuses(143, 0, 1, 0)
        self.assertEqual((len(bad.ranks), len(good.ranks), self.current.rounds.number), (0, 1, 1))
        self.assertIn("ECC errors", bad.outcome.text)

    def test_checks_of_spares_may_outlast_the_join_timeouts(self):
        options = {"spare-ranks": 2, "join-timeout": 10, "max-join-timeout": 10, "rejoin-timeout": 2}
        a, bad = self.start([1], options, spares=[1], health_secs=GRACE + 45)
        self.add("good")
        bad.is_unhealthy = True
        faults.signal_agent(self, a)
        self.run_for(20)
        self.assertIn("waiting for host 'spare-0' to pass the health check", self.run_json()["headline"])
        self.assert_statuses(143, 1, 0)

    def test_spare_whose_check_never_ends_is_disconnected(self):
        a, stuck = self.start([1], {"spare-ranks": 2}, spares=[1])
        self.add("good")
        self.patch(stuck.agent._health, "check_spare", lambda choice: Deferred())
        faults.signal_agent(self, a)
        self.work_left = 3
        self.run_for(150)
        self.assertEqual(stuck.outcome.text, "leaving the run: this host did not finish its checks in time")
        self.assertEqual((self.ending.failure, self.current.rounds.number), (None, 1))

    def test_spare_without_checks_starts_at_once(self):
        a, spare = self.start([1], spares=[1])
        faults.signal_agent(self, a)
        self.run_for(0.001)
        self.assertEqual(len(spare.alive), 1)

    def test_quarantined_host_returns_if_its_replacement_is_unhealthy(self):
        a, _, spare = self.start(spares=[1], health_secs=1)
        spare.is_unhealthy = True
        for _ in range(2):
            faults.crash_rank(self, a)
            self.run_for(5)
        self.assert_statuses(0, 0, 1)
        self.assertEqual((self.count("host-quarantined"), self.count("host-released"), len(a.ranks)), (1, 1, 3))

    def test_quarantined_host_stays_out_if_another_spare_is_healthy(self):
        a, _, bad = self.start(options={"spare-ranks": 2}, spares=[1], health_secs=1)
        good = self.add("good")
        bad.is_unhealthy = True
        for _ in range(2):
            faults.crash_rank(self, a)
            self.run_for(5)
        self.assert_statuses(0, 0, 1, 0)
        self.assertEqual((self.count("host-released"), len(a.ranks), len(good.ranks)), (0, 2, 1))

    def test_spare_with_a_new_gpu_warning_makes_way_only_if_another_can_train(self):
        for others in (0, 1):
            a, warned = self.start([1], {"spare-ranks": 2}, spares=[1])
            self.patch(warned.agent._health, "_find_bad_gpu", lambda choice: _answer("GPU 0 needs a reset"))
            if others:
                self.add("good")
            faults.signal_agent(self, a)
            self.assert_statuses(143, 0, *[0] * others)
            self.assertEqual(len(warned.ranks), 1 - others)

    def test_growth_does_not_wait_to_replace_an_unhealthy_newcomer(self):
        (a,) = self.start([1], {"max-ranks": 2, "grow-after": 2, "max-restarts": 0}, health_secs=1)
        self.add("new").is_unhealthy = True
        self.run_for(4)
        self.assertEqual((len(a.ranks), len(a.alive)), (2, 1))
        self.assert_statuses(0, 1)

    def test_quarantined_host_needs_no_spare_capacity(self):
        for hosts in (("excluded", "spare"), ("spare", "excluded")):
            self.start([1], {"spare-ranks": 1})
            self.current.exclude("excluded", "test", "here")
            for name in hosts:
                self.add(name)
            self.assertEqual([member.host for member in self.current.ledger.spares], list(hosts))
            self.assert_statuses(0, 0, 0)

    def test_quarantined_host_leaves_the_spare_capacity_free_between_rounds(self):
        (a,) = self.start([1], {"spare-ranks": 1}, on_term="ignores")
        self.current.exclude("excluded", "test", "here")
        self.add("excluded")
        faults.request_restart(self, a)
        self.run_for(1)
        self.add("spare")
        self.assertEqual((self.current.is_open, len(self.current.ledger.spares)), (True, 2))

    def test_excluded_host_is_told_once_of_its_quarantine_and_of_its_release(self):
        self.start([1], {"spare-ranks": 1})
        self.current.exclude("x", "ECC", "here")
        self.add("x")
        self.add("spare")
        self.current.include("x", "here")
        self.run_for(1)
        lines = [line[8:] for line in self.trace if line.startswith("flodl-tw:", 8) and "quarantine" in line]
        self.assertEqual([line.split()[1:3] for line in lines], [["quarantined", "'x':"], ["released", "'x'"]])

    def test_spare_takes_the_place_of_a_join_host_that_finished_early(self):
        a, b, spare = self.start(spares=[1], work_secs=5)
        b.finish_secs = 100
        self.run_for(5)
        self.assertEqual(a.status, 0)
        b.finish_secs = 0
        faults.crash_rank(self, b)
        self.assert_statuses(0, 0, 0)
        self.assertEqual((len(b.ranks), len(spare.ranks)), (2, 1))

    def test_job_does_not_wait_to_replace_a_join_host_that_finished_early(self):
        _, b = self.start(work_secs=5)
        b.finish_secs = 100
        self.run_for(5)
        faults.crash_rank(self, b)
        self.run_for(1)
        self.assertIn("host 'a' already finished, and too few hosts remain for", self.current.failure)

    def list_silences(self):
        return [line for line in self.trace if line.startswith("flodl-tw:", 8) and "respond" in line]

    def test_every_other_console_names_a_silent_host_once(self):
        a, _, _ = self.start(spares=[1], secs=10.01)
        a.is_partitioned = True
        self.run_for(10)
        self.assertEqual([line[8:] for line in self.list_silences()], [SILENT] * 2)
        self.assertFalse(any(b"respond" in wire.far.value() for wire in self.wires))
        a.is_partitioned = False
        self.run_for(20)
        self.assertEqual([" a is responding again after " in line for line in self.list_silences()[2:]], [True] * 2)
        self.assertEqual((self.count("host-silent"), self.current.rounds.number), (1, 0))

    def test_job_is_not_said_to_wait_for_a_silent_spare(self):
        _, spare = self.start([1], spares=[1], secs=10.01)
        spare.is_frozen = True
        self.run_for(10)
        (line,) = self.list_silences()
        self.assertIn("has not responded for 9 s; it runs no ranks, so the job continues", line)

    def test_only_the_first_of_many_silent_hosts_are_named(self):
        self.start([1], {"spare-ranks": 7})
        spares = [self.add(f"s{index}") for index in range(7)]
        for is_frozen in (False, True, False):
            for spare in spares:
                spare.is_frozen = is_frozen
            self.hosts[0].lines.output = self.hosts[0].lines.output if not is_frozen else (lines := [])
            self.run_for(10)
        self.assertEqual([line.partition(" ")[2][2:6] for line in lines], [" has"] * 4 + ["re t"] + [" is "] * 4)

    def test_replacement_with_a_new_name_waits_for_its_predecessor(self):
        for fault, status in ((faults.kill_agent, None), (faults.cut_power, None), (faults.signal_agent, 143)):
            for fields, node_rank in (({}, None), ({"nnodes": (2, 2), "has_node_ranks": True}, 0)):
                a, _ = self.start(on_term="ignores", **fields)
                fault(self, a)
                self.add("new", node_rank=node_rank)
                self.work_left = 40
                self.run_for(39)
                self.assert_statuses(status, 0, 0)

    def test_late_host_is_refused_soon_if_no_host_is_leaving(self):
        self.start()
        late = self.add("late")
        self.run_for(1.5)
        self.assertIn("window-closed", late.outcome.text)

    def test_small_spare_does_not_block_a_host_that_fits(self):
        for is_late in (False, True):
            a, _, small = self.start([2, 2], {"spare-ranks": 1 if is_late else 3}, spares=[1])
            if not is_late:
                self.add("fits", 2)
            faults.signal_agent(self, a)
            if is_late:
                self.later(2, self.add_node, "new", 2, None)
            self.assert_statuses(143, 0, 0, 0)
            self.assertEqual(small.ranks, [])

    def test_only_host_leaves_while_its_world_forms(self):
        a, _ = self.start([1], spares=[1])
        faults.crash_rank(self, a)
        self.run_until(lambda: self.count("world-forms") == 2)
        a.agent.handle_signal(SIGTERM)
        a.lost_at, self.is_disk_hung = self.now, True
        self.later(0.5, setattr, self, "is_disk_hung", False)
        self.assert_statuses(143, 0)

    def test_frozen_agents_ranks_stop_before_the_next_world(self):
        for is_ending in (False, True):
            a, b, spare = self.start(spares=[1], on_term="ignores")
            a.is_frozen = True
            if is_ending:
                faults.crash_rank(self, b)
            self.run_for(30 + GRACE + 3)
            self.assertEqual((self.violations, len(spare.alive)), ([], 1))

    def test_rank_that_has_left_its_group_gets_time_to_exit(self):
        for secs, host in ((3, "a"), (60, "b")):
            a, b = self.start(options={"max-restarts": 0})
            self.patch(a.agent.workers.monitor, "has_left_groups", lambda rank: True)
            self.worlds[b.ranks[0].world].end(b.ranks[0], 0, 1, b"Connection closed by peer")
            self.later(secs, faults.crash_rank, self, a)
            self.run_for(12)
            self.assertEqual(self.ending.failure.host, host)
            self.assertEqual("only lost a peer" in self.current.failure, host == "b")

    def test_late_root_cause_replaces_a_peers_error(self):
        # As with older agents, the run fails without a roll call.
        self.patch(RestartPolicy, "awaits_cause", lambda *args: False)
        self.patch(Round, "examine_hosts", lambda *args: False)
        a, _ = self.start(options={"max-restarts": 0}, on_peer_loss="raises")
        a.is_partitioned = True
        faults.crash_rank(self, a)
        a.ranks[0].stderr_tail = b'Traceback (most recent call last):\n  File "a.py", line 3, in f\nOSError: full\n'
        self.run_for(0.5)
        self.assertEqual(self.current.state.failure.host, "b")
        a.is_partitioned = False
        self.run_for(0.5)
        self.assertEqual(self.current.state.failure.host, "a")

    def test_forwarded_signal_costs_a_restart_only_if_the_ranks_exit(self):
        for behaviour, ranks, status in (("continues", 1, 129), ("saves", 2, 0), ("dies", 2, 0)):
            a, _, spare = self.start(spares=[1], on_forwarded=behaviour)
            a.signals.append(SIGHUP)
            spare.signals.append(SIGUSR1)
            self.assert_statuses(status, status, status)
            self.assertEqual(len(a.ranks), ranks)

    def test_hang_restarts_the_round(self):
        self.patch(ProgressReporter, "handle", lambda *args: None)
        hosts = self.start(options={"hang-timeout": 5})
        for tick in range(15):
            for node in hosts:
                node.agent.workers.link.send_progress(encode_progress(0, tick, 0, tick < 3, [sample(1)]))
            self.run_for(1)
        self.assertIs(self.current.state.first_restart_cause.kind, FailureKind.HANG)
        self.assert_statuses(0, 0)

    def test_oom_kill_behind_a_success_is_recorded_for_a_slurm_step(self):
        _, b = self.start(nnodes=(2, 2), slurm_step="7.0")
        run = self.current
        b.hardware.oom_kills = 1
        self.assert_statuses(0, 0)
        self.assertEqual([member.host for member, has_kill in run.latest_round.settled.items() if has_kill], ["b"])

    def test_controller_can_be_stopped_twice(self):
        self.start()
        controller = self.process.server.controller
        controller.schedule_evaluation()
        controller.stop()
        controller.stop()
        self.assertEqual(self.successResultOf(controller.when_over()).run_id, self.current.run_id)


class PlainLinkTests(Scenarios, ScenarioTestCase):
    def test_ranks_that_exit_at_once_do_not_cost_the_grace_period(self):
        a, spare = self.start([1], spares=[1])
        faults.kill_agent(self, a)
        self.run_for(0.1)
        self.assertEqual(len(spare.alive), 1)

    def test_next_world_waits_for_the_ranks_behind_a_reset_connection(self):
        a, _ = self.start([1], spares=[1], on_term="ignores")
        faults.reset_link(self, a)
        self.run_for(GRACE + 1)
        self.assert_statuses(1, 0)

    def test_launcher_keeps_its_controller_after_its_own_host_has_left(self):
        a, _, _ = self.start(spares=[1], health_secs=1, nnodes=(2, 2), has_launcher=True)
        faults.fail_health_check(self, a)
        self.assert_statuses(1, 0, 0)
        self.assertGreaterEqual(a.exited_at, self.ending.at)

    def test_suspended_job_raises_no_alarm(self):
        for secs in (7, 12, 600):
            hosts = self.start(nnodes=(2, 2), has_launcher=True, secs=8)
            # Ctrl-Z suspends the guardians too.
            self.patch(Node, "poll_guardian", lambda node: None)
            for delay, node in enumerate(hosts):
                node.is_frozen = True
                self.later(secs + delay, setattr, node, "is_frozen", False)
            self.run_for(secs + 15)
            self.assertEqual((self.count("host-silent"), self.current.rounds.number), (0, 0))

    def test_frozen_spare_is_dropped(self):
        _, spare = self.start([1], spares=[1], secs=10)
        spare.is_frozen = True
        self.run_for(31)
        self.assertEqual(self.run_json()["waiting"], [])


class ResumableLinkTests(Scenarios, ScenarioTestCase):
    lease_secs = LEASE

    def test_spare_that_misses_the_finish_gets_the_result(self):
        _, spare = self.start([1], spares=[1], work_secs=5)
        self.crash()
        spare.is_frozen = True
        self.later(2, self.start_controller)
        self.later(8, setattr, spare, "is_frozen", False)
        self.assert_statuses(0, 0)

    def test_check_of_a_spare_survives_a_reset_or_a_crash_at_any_step(self):
        for steps in range(30):
            a, bad = self.start([1], {"spare-ranks": 2}, spares=[1], health_secs=1, work_secs=8)
            good = self.add("good")
            bad.is_unhealthy = True
            faults.signal_agent(self, a)
            self.run_until(lambda bad=bad: bad.outcome)
            self.run_until(iter([False] * (steps // 2) + [True]).__next__)
            if steps % 2:
                self.reset_link(good)
            else:
                self.crash()
                self.later(1, self.start_controller)
            self.assert_statuses(143, 1, 0)

    def test_spare_has_its_whole_lease_to_return_for_its_check(self):
        a, spare = self.start([1], {"resume-timeout": 120}, spares=[1])
        spare.is_partitioned = True
        for wire in self.wires:
            if wire.host is spare:
                wire.time_out()
        faults.signal_agent(self, a)
        self.later(80, setattr, spare, "is_partitioned", False)
        self.assert_statuses(143, 0)
        self.assertEqual(self.count("host-given-up"), 0)

    def test_result_survives_a_crash_at_any_step(self):
        for steps in range(40):
            self.start(spares=[1], work_secs=4.5)
            self.run_until(lambda: self.count("rank-exited"))
            self.run_until(iter([False] * steps + [True]).__next__)
            if self.is_listening:
                self.crash()
                self.later(1, self.start_controller)
            self.assert_statuses(0, 0, 0)

    def test_host_that_returns_after_the_run_does_not_join_again(self):
        a, _ = self.start(options={"max-restarts": 0})
        self.patch(self, "_stop_controller", lambda: None)
        a.is_frozen = True
        self.later(LEASE + 2, setattr, a, "is_frozen", False)
        self.run_for(LEASE + 5)
        self.assertIn("the run ended", a.outcome.text)

    def test_hold_for_the_record_is_shown(self):
        self.start(secs=0)
        self.is_disk_hung = True
        self.run_for(1)
        self.assertEqual(self.run_json()["headline"], "waiting for the run record to be saved")
