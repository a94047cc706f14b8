"""Which hosts are told to wait for outages. All others keep the limits of 0.7.0."""

from dataclasses import replace

from flodl_tw.core.run.coordinator import CoordinatorSettings
from flodl_tw.core.run.settings import AfterRun, OnLoss, RunSettings
from flodl_tw.core.wire.negotiation import NO_OPTIONS
from flodl_tw.core.wire.proxy_protocol import parse_networks
from tests.support.restarts import rounds
from tests.unit.controller.outage_cluster import AGENT, IMPATIENT_AGENT, Job, OutageTestCase

PROXY = "10.0.9.9"
HEADER = b"PROXY TCP4 10.0.0.2 10.0.0.100 40001 29500\r\n"
DIRECT = replace(AGENT, source_port=40000)
"""The port is that of a ``FakeDial``."""
RELAYED = replace(AGENT, source_port=51234)
DEFAULT = rounds(2, restarts=0, quorum=2)
NO_OUTAGES = rounds(2, restarts=1, quorum=2, outage_secs=0)


class NegotiationTestCase(OutageTestCase):
    def join(self, settings=DEFAULT, options=AGENT, address=None, header=b"", **controller):
        """Join host b to a job that has host a, and return the outage timeout and the pause that b is told."""
        self.job = Job(self.kernel, settings, "a", proxies=parse_networks(PROXY), **controller)
        host = self.job.join("b", options, address, header=header)
        self.assertFalse(host.is_refused)
        return host.announced.outage_secs, host.announced.pause_secs

    def assert_old_limit(self):
        job = self.job.wait(10).cut("b")
        self.assert_early(job.measure_loss("b"))
        self.assertNotIn("unreachable", "".join(self.lines()))
        self.assertNotIn("--outage-timeout", "".join(self.lines()))


class AnnouncementTests(NegotiationTestCase):
    def test_ranks_of_a_default_job_wait_five_minutes_and_never_pause(self):
        self.assertEqual(self.join(), (300, 0))

    def test_host_that_can_be_replaced_pauses_before_the_early_limit(self):
        for case, settings, after_run in (
            ("restarts", rounds(2, restarts=1), AfterRun.EXIT),
            ("preemptions", rounds(2, restarts=0, max_preemptions=1), AfterRun.EXIT),
            ("rearming", DEFAULT, AfterRun.REARM),
        ):
            with self.subTest(case):
                self.assertEqual(self.join(settings, after_run=after_run), (300, 20))

    def test_ranks_never_pause_if_every_world_needs_their_machine(self):
        self.assertEqual(self.join(rounds(2, restarts=1, needs_same_hosts=True)), (300, 0))

    def test_scaled_times_are_announced(self):
        self.assertEqual(self.join(rounds(2, restarts=1, outage_secs=600, early_loss_secs=50)), (600, 40))

    def test_connection_that_keeps_its_port_is_direct(self):
        for address in ("127.0.0.1", "10.0.0.2"):
            self.assertEqual(self.join(options=DIRECT, address=address), (300, 0))


class OldLimitTests(NegotiationTestCase):
    def test_agent_of_an_earlier_release(self):
        self.assertEqual(self.join(rounds(2, restarts=1, quorum=2), IMPATIENT_AGENT), (0, 0))
        self.assert_old_limit()

    def test_spare_of_an_earlier_release(self):
        job = self.start(restarts=1, policy={"spare_ranks": 1})
        job.join("s", IMPATIENT_AGENT)
        self.assert_early(job.cut("s", is_control_only=True).measure_loss("s"))

    def test_flodls_agent_gets_no_options(self):
        self.job = Job(self.kernel, DEFAULT, "a", has_probe=False)
        self.assertIs(self.job.join("b", NO_OPTIONS).announced, NO_OPTIONS)
        self.assert_old_limit()

    def test_proxy_header(self):
        self.assertEqual(self.join(address=PROXY, header=HEADER), (0, 0))
        self.assert_old_limit()

    def test_proxy_on_the_controllers_machine(self):
        self.assertEqual(self.join(options=RELAYED, address="127.0.0.1"), (0, 0))
        self.assert_old_limit()

    def test_proxy_on_another_machine(self):
        self.assertEqual(self.join(options=RELAYED), (0, 0))
        self.assert_old_limit()

    def test_timeout_of_zero(self):
        self.assertEqual(self.join(NO_OUTAGES), (0, 0))
        self.assert_old_limit()

    def test_controller_under_gvisor(self):
        self.kernel.set_gvisor(True)
        self.assertEqual(self.join(), (0, 0))
        self.assert_old_limit()

    def test_on_loss_continue(self):
        self.assertEqual(self.join(replace(DEFAULT, on_loss=OnLoss.CONTINUE)), (0, 0))
        self.assert_old_limit()

    def test_forwarded_channels(self):
        self.assertEqual(self.join(replace(DEFAULT, one_salt=True)), (0, 0))
        self.assert_old_limit()

    def test_failover_and_the_coordinator_have_no_outage_timeout(self):
        coordinator = CoordinatorSettings(("train",))
        modes = RunSettings(), rounds(resume_secs=60), RunSettings(coordinator=coordinator)
        self.assertEqual([settings.outage_secs for settings in modes], [300, 0, 0])

    def test_other_hosts_still_wait_if_one_is_behind_a_proxy(self):
        self.join(address=PROXY, header=HEADER)
        self.assertEqual(self.job["a"].announced.outage_secs, 300)
        self.assert_undisturbed(self.job.wait(10).cut("a").wait(45))
