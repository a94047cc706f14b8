"""Outages that a job survives without a restart. ``make differential`` has those that torchrun survives too."""

import time

from tests.real.outages.cases import PAUSING, OutageTestCase
from tests.real.outages.jobs import C10D, CONTINUES, DEFAULT, RESTARTS, SPARE, TLS, create_launch_mode
from tests.real.outages.lab import CONTROL
from tests.support.full import full_only

LOST_HOST = r"birch has not responded for \d+ s; waiting for it for up to 5 min"
LOST_CONTROLLER = r"the controller has been unreachable for \d+ s; waiting for it for up to 5 min"


class SurvivalTests(OutageTestCase):
    def test_spare_is_not_used_while_collectives_continue(self):
        self.start(SPARE, uses_torch=True)
        self.assert_survives(40, CONTROL)
        self.assert_says_once("alder", LOST_HOST, "birch is responding again")
        self.assert_says_once("birch", LOST_CONTROLLER, "the controller is reachable again")
        self.assertNotIn(PAUSING, self.read_messages("birch"))

    def test_spare_is_not_used_after_17_seconds(self):
        self.start(SPARE, uses_torch=True)
        self.assert_survives(17)

    def test_tls_tunnels_to_the_store_survive(self):
        self.start(TLS, uses_torch=True)
        self.assert_survives(40)
        self.assert_says_once("birch", LOST_CONTROLLER, PAUSING, "reachable again", "resuming the ranks")

    def test_controller_that_is_cut_off_does_not_shrink_the_job_to_its_own_host(self):
        hosts = ("alder", "birch", "cedar")
        self.start(create_launch_mode(f"--nnodes=1:3 --max-restarts=3 {C10D}", hosts=hosts))
        self.lab.cut_off("alder", secs=40)
        for host in hosts[1:]:
            self.wait_for_message(host, "resuming the ranks")
        self.assert_finishes_on(*hosts)
        self.assertFalse(self.job.has_restarted)

    @full_only
    def test_outage_just_under_a_short_limit(self):
        # The retransmission after 25 s is lost, and the next one comes long after the limit.
        self.start(DEFAULT.add_options("--outage-timeout=30"), uses_torch=True)
        self.assert_survives(29)

    @full_only
    def test_outage_just_under_the_default_limit(self):
        self.start(RESTARTS, uses_torch=True)
        self.assert_survives(298)

    @full_only
    def test_interfaces_go_down_and_up(self):
        self.start(RESTARTS, uses_torch=True)
        self.lab.set_interfaces("birch", "down")
        self.wait_for_message("birch", PAUSING)
        time.sleep(20)
        self.lab.set_interfaces("birch", "up")
        self.assertEqual(self.job.find_outcome(), CONTINUES)

    @full_only
    def test_interfaces_of_the_controller_go_down_and_up(self):
        self.start(RESTARTS, uses_torch=True)
        self.lab.set_interfaces("alder", "down")
        self.wait_for_message("birch", PAUSING)
        time.sleep(20)
        self.lab.set_interfaces("alder", "up")
        self.assertEqual(self.job.find_outcome(), CONTINUES)

    @full_only
    def test_host_cannot_send(self):
        self.start(RESTARTS, uses_torch=True)
        self.assert_survives(40, directions=["senders"])

    @full_only
    def test_host_cannot_receive(self):
        self.start(RESTARTS, uses_torch=True)
        self.assert_survives(40, directions=["receivers"])
