"""Ranks that exit with 0 after a forwarded signal, over a plain and a resumable link."""

from signal import SIGUSR1, SIGUSR2

from tests.simulation import faults
from tests.simulation.scenario import ScenarioTestCase
from tests.unit.controller.failover.cluster import LEASE


class Scenarios:
    def start_long_job(self):
        return self.start(nnodes=(2, 2), work_secs=2000)

    def test_signal_to_one_host_interrupts_every_host_without_a_restart(self):
        a, b, _ = self.start(nnodes=(2, 2), spares=[1], on_forwarded="saves")
        b.stop_secs = 20
        a.signals.append(SIGUSR2)
        self.run_for(1)
        self.assert_statuses(140, 140, 140)
        self.assertEqual([rank.code for rank in a.ranks + b.ranks], [0, 0])

        report = self.process.server.controller.build_report()
        self.assertEqual((report.result, [entry.result for entry in report.rounds]), ("interrupted", ["interrupted"]))
        self.assertIn("SIGUSR2", report.reason)

    def test_last_join_hosts_get_the_status(self):
        a, _ = self.start()
        a.signals.append(SIGUSR1)
        self.assert_statuses(138, 138)

    def test_join_host_that_finishes_early_does_not_wait(self):
        _, b = self.start()
        b.finish_secs = 3
        b.signals.append(SIGUSR1)
        self.assert_statuses(0, 138)

    def test_time_counts_from_the_first_signal_on_any_host(self):
        a, b = self.start_long_job()
        a.signals.append(SIGUSR1)
        self.run_for(600)
        b.signals.append(SIGUSR1)
        self.assert_statuses(0, 0)

    def test_later_round_succeeds(self):
        a, _ = self.start_long_job()
        a.signals.append(SIGUSR1)
        self.run_for(1)
        faults.crash_rank(self, a)
        self.run_for(5)
        self.assert_statuses(0, 0)


class PlainLinkTests(Scenarios, ScenarioTestCase):
    def test_each_signal_has_its_own_ten_minutes(self):
        a, _ = self.start_long_job()
        a.signals.append(SIGUSR1)
        self.run_for(100)
        a.signals.append(SIGUSR2)
        self.run_for(590)
        self.assert_statuses(140, 140)


class ResumableLinkTests(Scenarios, ScenarioTestCase):
    lease_secs = LEASE

    def test_interruption_survives_a_failover_at_any_time(self):
        for secs in (0, 0.1, 1, 3.1, 3.25):
            a, b = self.start(nnodes=(2, 2), on_forwarded="saves")
            b.stop_secs = 3
            a.signals.append(SIGUSR2)
            self.run_for(secs)
            self.crash()
            self.later(1, self.start_controller)
            self.run_for(5)
            self.assert_statuses(140, 140)
