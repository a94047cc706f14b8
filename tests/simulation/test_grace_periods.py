"""Jobs without ``--stop-grace``, and evidence that the rules find a fault in each part of a grant."""

from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.core.failover.session import HostSession
from flodl_tw.core.run.grace_policy import GracePolicy
from flodl_tw.core.run.grants import Grants
from flodl_tw.core.run.known_stops import KnownStops
from flodl_tw.core.wire.grace import DEPARTURE_GRACE
from flodl_tw.web import actions
from tests.simulation import faults
from tests.simulation.grace_rules import BASE_SECS
from tests.simulation.outage_scenario import OutageTestCase
from tests.unit.controller.failover.cluster import LEASE

SAVE_SECS = 100


class GraceTestCase(OutageTestCase):
    """Host b needs ``SAVE_SECS`` for a save, and a spare can replace it."""

    def start(self, **fields):
        fields = {"has_default_grace": True, "has_outages": not self.lease_secs, **fields}
        a, b = super().start(spares=[1], grace=BASE_SECS, on_term="saves", **fields)[:2]
        b.stop_secs = SAVE_SECS
        return a, b

    def restart(self, secs=36):
        faults.request_restart(self, None)
        self.run_for(secs)

    def list_broken_rules(self):
        self.work_left = min(self.work_left, 3)
        return sorted({line.partition(":")[0] for line in self.finish_job()})

    def measure_replacement(self, fault, **fields):
        _, b = self.start(**fields)
        lost_at = self.now
        self.inject(fault, b)
        self.run_until(lambda: len(self.worlds) > 1)
        self.assertEqual(len(self.worlds), 2, self.describe())
        return self.now - lost_at

    def assert_replaced_as_early(self, *fault_list):
        for fault in fault_list:
            explicit_secs = self.measure_replacement(fault, has_default_grace=False)
            self.assertAlmostEqual(self.measure_replacement(fault), explicit_secs, 3, self.describe())


class PlainTests(GraceTestCase):
    def test_lost_host_is_replaced_as_early_as_with_30_s(self):
        self.assert_replaced_as_early(faults.cut_power, faults.kill_agent, faults.reset_link)

    def test_save_outlasts_its_agent(self):
        _, b = self.start()
        self.restart()
        self.inject(faults.kill_agent, b)
        self.assertEqual(self.list_broken_rules(), [], self.describe())
        self.assertEqual(b.ranks[0].code, 0)

    def test_frozen_agent_delays_the_next_world_only_until_its_ranks_have_exited(self):
        _, b = self.start()
        self.restart(3)
        faults.freeze_agent(self, b, 700)
        self.run_for(SAVE_SECS + 10)
        self.assertEqual((b.ranks[0].code, len(self.worlds)), (0, 2), self.describe())

    def test_finds_a_missing_grant(self):
        self.patch(GracePolicy, "handle_restart", lambda *args: None)
        self.start()
        self.restart()
        self.assertEqual(self.list_broken_rules(), ["lost save"])

    def test_finds_a_stop_that_cannot_be_shortened(self):
        self.patch(GracePolicy, "set_period", lambda *args: None)
        self.start()
        self.restart()
        faults.send_request(self, actions.restart_run, stop_grace=10)
        self.assertEqual(self.list_broken_rules(), ["long stop"])

    def test_finds_a_guardian_that_lacks_the_period(self):
        self.patch(Guardian, "set_grace", lambda guardian, secs: None)
        _, b = self.start()
        self.restart()
        self.inject(faults.kill_agent, b)
        self.assertIn("grace", self.list_broken_rules())

    def test_finds_a_known_stop_that_ignores_the_grant(self):
        self.patch(KnownStops, "extend", lambda stops, member: None)
        self.patch(Grants, "get_max_grace", lambda grants, member: BASE_SECS)
        _, b = self.start()
        self.inject(faults.signal_agent, b)
        self.run_for(8)
        self.cut(b, secs=150)
        self.assertIn("overlap", self.list_broken_rules())


class FailoverTests(GraceTestCase):
    lease_secs = LEASE

    def lose_host_and_controller(self, *, is_disk_slow=False):
        _, b = self.start()
        if is_disk_slow:
            self.inject(faults.hang_disk, b)
        self.inject(faults.signal_agent, b)
        self.run_for(1)
        self.inject(faults.kill_agent, b)
        self.inject(faults.crash_controller, b)
        return b

    def test_lost_host_is_replaced_as_early_as_with_30_s(self):
        self.assert_replaced_as_early(faults.cut_power, faults.kill_agent)

    def test_next_controller_waits_for_the_granted_period(self):
        b = self.lose_host_and_controller()
        self.assertEqual(self.list_broken_rules(), [], self.describe())
        self.assertEqual(b.ranks[0].code, 0)

    def test_grant_that_was_never_saved_does_not_reach_the_host(self):
        self.lose_host_and_controller(is_disk_slow=True)
        self.assertEqual(self.list_broken_rules(), [], self.describe())

    def test_finds_a_grant_that_is_sent_before_it_is_saved(self):
        save = HostSession._save_grant
        self.patch(HostSession, "_save_grant", lambda session, grant: (session._send(grant), save(session, grant)))
        self.lose_host_and_controller(is_disk_slow=True)
        self.assertIn("overlap", self.list_broken_rules())

    def test_finds_a_fence_that_allows_for_a_grant_that_was_never_sent(self):
        deadline = HostSession.fence_deadline.fget
        self.patch(HostSession, "fence_deadline", property(lambda session: deadline(session) + DEPARTURE_GRACE))
        _, b = self.start()
        self.inject(faults.cut_power, b)
        self.assertEqual(self.list_broken_rules(), ["long wait"])
