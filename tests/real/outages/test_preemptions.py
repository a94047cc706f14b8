"""A stop that meets an outage or a power failure."""

import signal
import time

from tests.real.outages.cases import PAUSING, OutageTestCase
from tests.real.outages.jobs import RECOVERY_SECS, RESTARTS, SPARE, create_controller_mode
from tests.support.full import full_only
from tests.support.network import wait_until

GRACE = 40
LONG_GRACE = f"--stop-grace={GRACE}"
DELAYED = "may still be running"
PROMPT_SECS = 60
"""Ample for a loaded machine, and far below the default ``--outage-timeout``."""


class PreemptionTests(OutageTestCase):
    def send_notice(self, *hosts):
        """Signal the hosts, and wait until all ranks are saving."""
        for host in hosts:
            self.lab.send_signal(host, signal.SIGTERM)
        wait_until(lambda: len(self.lab.find_events("saving")) == 2, "the ranks to save")

    def assert_has_saved(self, host):
        self.assertEqual(len(self.lab.find_events("saved", host=host)), 1)
        self.assertNotIn(PAUSING, self.read_messages(host))

    def test_departing_host_saves_during_an_outage_before_the_next_world(self):
        self.start(SPARE.add_options(LONG_GRACE), SAVE_SECS="30")
        self.send_notice("birch")
        self.lab.cut_off("birch")
        self.wait_for_round(1, "alder", "cedar")
        self.assertEqual(self.wait_for_exit("birch"), 128 + signal.SIGTERM)
        self.assert_has_saved("birch")
        for host in ("alder", "cedar"):
            self.assert_says_once(host, f"the ranks on birch {DELAYED}")
        self.assert_finishes_on("alder", "cedar")

    @full_only
    def test_pool_that_is_reclaimed_together_is_replaced_after_the_grace_period(self):
        self.start(create_controller_mode("--max-restarts=3 --min-rank-start=1", LONG_GRACE), SAVE_SECS="600")
        self.send_notice("alder", "birch")
        for host in ("alder", "birch"):
            self.lab.power_off(host)
        self.job.add_host("cedar")
        wait_until(lambda: self.lab.find_events("step", round=1), "the next world", GRACE + PROMPT_SECS)
        self.assert_says_once("cedar", DELAYED)

    @full_only
    def test_ranks_of_a_killed_agent_are_gone_before_the_next_world(self):
        self.start(SPARE.add_options(LONG_GRACE), SAVE_SECS="600")
        (rank,) = self.lab.find_events("start", host="birch")
        self.send_notice("birch")
        self.lab.cut_off("birch")
        time.sleep(GRACE - 10)
        self.assertEqual(self.lab.read_state(rank.pid), "S")
        self.lab.send_signal("birch", signal.SIGKILL)
        self.wait_for_round(1, "alder", "cedar")
        self.assertIsNone(self.lab.read_state(rank.pid))

    @full_only
    def test_other_host_saves_and_exits_if_the_controllers_host_is_preempted(self):
        self.start(RESTARTS.add_options(LONG_GRACE), SAVE_SECS="30")
        self.send_notice("alder")
        self.lab.power_off("alder")
        self.assertEqual(self.wait_for_exit("birch", GRACE + PROMPT_SECS), 1)
        self.assert_has_saved("birch")


class StandstillTests(OutageTestCase):
    @full_only
    def test_job_continues_after_the_controllers_machine_has_stood_still(self):
        self.start(RESTARTS, uses_torch=True)
        self.lab.stand_still("alder", 35)
        self.lab.commands["alder"].wait_for("birch is responding again", RECOVERY_SECS)
        self.assertEqual(self.job.find_outcome(), "continues")
