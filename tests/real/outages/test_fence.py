"""A host that is cut off never runs its ranks beside the world that has replaced it."""

import signal

from tests.real.outages.cases import PAUSING, OutageTestCase
from tests.real.outages.jobs import RECOVERY_SECS, SPARE, create_controller_mode
from tests.real.outages.lab import CONTROL
from tests.support.full import full_only
from tests.support.network import wait_until


class FenceTests(OutageTestCase):
    def wait_for_pause(self):
        """Wait until birch's ranks are stopped, and remember what they have done so far."""
        self.pids = [event.pid for event in self.lab.find_events("start", host="birch")]
        self.wait_for_message("birch", PAUSING)
        wait_until(lambda: all(self.lab.read_state(pid) == "T" for pid in self.pids), "the ranks to stop")
        self.last_event = self.lab.find_events(host="birch")[-1]

    def assert_ranks_die_without_running(self):
        wait_until(lambda: not any(map(self.lab.read_state, self.pids)), "the paused ranks to die", RECOVERY_SECS)
        self.assertEqual(self.lab.find_events(host="birch", round=0)[-1], self.last_event)

    def assert_replaced_for_good(self, *hosts):
        """Check that a world forms on ``hosts``, and that birch's ranks do not run when the network returns."""
        self.wait_for_pause()
        self.wait_for_round(1, *hosts)
        self.lab.reconnect()
        self.assert_ranks_die_without_running()
        self.assertNotEqual(self.wait_for_exit("birch"), 0)
        self.assert_finishes_on(*hosts)

    def test_paused_rank_stays_stopped_when_the_network_returns(self):
        self.start(SPARE)
        self.lab.cut_off("birch")
        self.assert_replaced_for_good("alder", "cedar")

    def test_host_with_all_the_ranks_pauses_although_they_make_progress(self):
        mode = create_controller_mode(
            "--max-restarts=3 --spare-ranks=2", hosts=("birch",), spare="cedar", ranks_per_host=2
        )
        self.start(mode, uses_torch=True)
        self.lab.cut_off("birch", CONTROL)
        self.wait_for_message("birch", "the controller has been unreachable")
        steps = len(self.lab.find_events("step"))
        self.assert_replaced_for_good("cedar")
        self.assertGreater(len(self.lab.find_events("step", round=0)), steps)

    def assert_signal_does_not_wake_the_rank(self, number):
        self.start(SPARE)
        self.lab.cut_off("birch")
        self.wait_for_pause()
        self.lab.send_signal("birch", number)
        self.assert_ranks_die_without_running()
        self.wait_for_round(1, "alder", "cedar")
        self.assert_finishes_on("alder", "cedar")

    def test_paused_rank_dies_if_its_agent_is_killed(self):
        self.assert_signal_does_not_wake_the_rank(signal.SIGKILL)

    def test_paused_rank_dies_if_its_agent_is_frozen(self):
        self.assert_signal_does_not_wake_the_rank(signal.SIGSTOP)

    def test_paused_rank_dies_if_its_agent_is_told_to_stop(self):
        self.assert_signal_does_not_wake_the_rank(signal.SIGTERM)
        self.assertEqual(self.wait_for_exit("birch"), 128 + signal.SIGTERM)

    @full_only
    def test_host_that_cannot_send_pauses(self):
        self.start(SPARE)
        self.lab.cut_off("birch", directions=["senders"])
        self.assert_replaced_for_good("alder", "cedar")

    @full_only
    def test_host_that_cannot_receive_pauses(self):
        self.start(SPARE)
        self.lab.cut_off("birch", directions=["receivers"])
        self.assert_replaced_for_good("alder", "cedar")

    @full_only
    def test_host_whose_interfaces_are_down_pauses(self):
        self.start(SPARE)
        self.lab.set_interfaces("birch", "down")
        self.wait_for_pause()
        self.wait_for_round(1, "alder", "cedar")
        self.lab.set_interfaces("birch", "up")
        self.assert_ranks_die_without_running()
        self.assert_finishes_on("alder", "cedar")

    @full_only
    def test_pause_comes_first_with_scaled_timeouts(self):
        self.start(SPARE, FLODL_NET_TIMEOUT_SCALE="0.5")
        self.lab.cut_off("birch")
        self.assert_replaced_for_good("alder", "cedar")
