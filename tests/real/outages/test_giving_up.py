"""When each side gives up on the other, and what it says."""

import signal
import time

from tests.real.outages.cases import PAUSING, OutageTestCase
from tests.real.outages.jobs import DEFAULT, RESTARTS, SPARE, create_controller_mode
from tests.real.outages.lab import CONTROL
from tests.support.full import full_only
from tests.support.transcripts import read_cause

UNREACHABLE = "birch has not responded"


class LimitTests(OutageTestCase):
    def assert_both_sides_give_up(self, secs):
        cut_at = time.monotonic()
        self.lab.cut_off("birch")
        self.assertNotEqual(self.wait_for_exit("alder"), 0)
        self.assertNotEqual(self.wait_for_exit("birch"), 0)
        for host in ("alder", "birch"):
            self.assertGreater(self.lab.find_events("step", host=host)[-1].time, cut_at + secs)
        self.assertRegex(read_cause(self.lab.commands["alder"].output), "'birch' stopped responding")
        # Nothing can replace birch, so its rank is never paused, and gets the chance to save.
        self.assertNotIn(PAUSING, self.read_messages("birch"))
        (stop,) = self.lab.find_events("SIGTERM")
        self.assertGreater(stop.time, cut_at + secs)
        self.assertIsNone(self.lab.read_state(stop.pid))

    def test_both_sides_give_up_at_the_limit(self):
        self.start(DEFAULT.add_options("--outage-timeout=30 --stop-grace=2"))
        self.assert_both_sides_give_up(30)
        self.assertRegex(self.read_messages("alder"), "the ranks on birch may run until")
        self.assertRegex(read_cause(self.lab.commands["alder"].output), "was unreachable for")

    @full_only
    def test_timeout_scale_shortens_the_default_limit(self):
        self.start(DEFAULT.add_options("--stop-grace=2"), FLODL_NET_TIMEOUT_SCALE="0.25")
        self.assert_both_sides_give_up(75)

    @full_only
    def test_zero_gives_up_after_25_seconds(self):
        self.start(DEFAULT.add_options("--outage-timeout=0 --stop-grace=2"))
        self.assert_both_sides_give_up(15)

    @full_only
    def test_zero_never_pauses_the_ranks(self):
        self.start(SPARE.add_options("--outage-timeout=0 --stop-grace=2"))
        self.lab.cut_off("birch")
        self.assertNotEqual(self.wait_for_exit("birch"), 0)
        self.assertNotIn(PAUSING, self.read_messages("birch"))
        self.assertTrue(self.lab.find_events("SIGTERM"))
        self.wait_for_round(1, "alder", "cedar")

    def test_stop_does_not_wait_for_the_outage(self):
        self.start(DEFAULT)
        self.lab.power_off("birch")
        self.wait_for_message("alder", UNREACHABLE)
        self.lab.send_signal("alder", signal.SIGTERM)
        self.assertEqual(self.wait_for_exit("alder", 60), 128 + signal.SIGTERM)
        self.assertRegex(self.read_messages("alder"), "the ranks on birch may run until")

    @full_only
    def test_stop_of_the_host_that_is_cut_off_does_not_wait_for_the_outage(self):
        self.start(DEFAULT.add_options("--stop-grace=2"))
        self.lab.cut_off("birch")
        self.wait_for_message("birch", "the controller has been unreachable")
        self.lab.send_signal("birch", signal.SIGTERM)
        self.assertEqual(self.wait_for_exit("birch", 60), 128 + signal.SIGTERM)
        self.assertTrue(self.lab.find_events("SIGTERM"))


class ReplacementTests(OutageTestCase):
    @full_only
    def test_spare_replaces_a_host_that_lost_power(self):
        self.start(SPARE, uses_torch=True)
        self.lab.power_off("birch")
        self.wait_for_round(1, "alder", "cedar")
        self.assert_says_once("alder", UNREACHABLE, r"'birch' stopped responding, and was unreachable for [23]\d s")
        self.assert_finishes_on("alder", "cedar")

    @full_only
    def test_late_replacement_ends_the_wait(self):
        self.start(RESTARTS)
        self.lab.power_off("birch")
        time.sleep(35)
        self.assertNotIn("restarting", self.read_messages("alder"))
        self.job.add_host("cedar")
        self.wait_for_round(1, "alder", "cedar")
        self.assert_finishes_on("alder", "cedar")

    @full_only
    def test_unreachable_spare_delays_neither_a_restart_nor_the_exit(self):
        self.start(SPARE.add_options("--stop-grace=2"))
        self.lab.cut_off("cedar")
        self.wait_for_message("alder", "cedar has not responded")
        self.lab.order("crash.0")
        self.wait_for_round(1, "alder", "birch")
        self.assert_finishes_on("alder", "birch")

    @full_only
    def test_unreachable_spare_is_no_reason_to_give_up_on_a_host(self):
        self.start(create_controller_mode("--max-restarts=3 --spare-ranks=1", spare="cedar"))
        self.lab.cut_off("cedar")
        self.lab.cut_off("birch", secs=40)
        self.wait_for_message("birch", "resuming the ranks")
        self.assert_finishes_on("alder", "birch")
        self.assertFalse(self.job.has_restarted)


class BlameTests(OutageTestCase):
    @full_only
    def test_rank_that_crashes_during_an_outage_is_named(self):
        self.start(RESTARTS, uses_torch=True)
        self.lab.cut_off("birch", CONTROL, 70)
        self.wait_for_message("alder", UNREACHABLE)
        self.lab.order("crash.1")
        self.wait_for_round(1, "alder", "birch")
        self.assert_finishes_on("alder", "birch")
        self.assertRegex(self.read_messages("alder"), r"(?s)rank 1 on birch.*RuntimeError: bad batch")
        self.assertNotRegex(self.read_messages("alder"), "(?m)^rank 0 on alder")

    @full_only
    def test_hang_timeout_names_the_host_and_no_rank(self):
        self.start(DEFAULT.add_options("--hang-timeout=30"), uses_torch=True)
        self.lab.cut_off("birch")
        self.assertNotEqual(self.wait_for_exit("alder"), 0)
        headline = read_cause(self.lab.commands["alder"].output).partition("\n")[0]
        self.assertRegex(headline, "--hang-timeout.*host 'birch' is unreachable")
        self.assertNotRegex(headline, r"rank \d")
