"""The controller chooses a stop's grace period from its cause, and waits for each host accordingly."""

from dataclasses import replace

from flodl_tw.core.run.events import StopDelayed
from flodl_tw.core.wire.extensions import Departing, RoundEnded
from flodl_tw.core.wire.grace import GraceGranted, StillStopping
from flodl_tw.core.wire.known_stops import Stopping
from flodl_tw.core.wire.messages import Abort
from flodl_tw.web.actions import abort_run, restart_run
from flodl_tw.web.auth import HttpError
from tests.support.restarts import rounds
from tests.unit.controller.outage_cluster import AGENT, OUTAGE_SECS, Job, OutageTestCase

EXPLICIT_AGENT = replace(AGENT, stop_grace=30, ready_secs=30)
DEFAULT_AGENT = replace(EXPLICIT_AGENT, has_default_grace=True)
OPERATOR = "10.0.0.99"


class GraceTestCase(OutageTestCase):
    def start(self, spares="s", options=DEFAULT_AGENT, restarts=1, **policy):
        """Start hosts a and b, which never finish stopping."""
        settings = rounds(2, restarts=restarts, quorum=2, spare_ranks=len(spares), outage_secs=OUTAGE_SECS, **policy)
        job = Job(self.kernel, settings, "")
        for name in "ab" + spares:
            host = job.join(name, options)
            host.is_slow = name in "ab"
            host.stays_after_abort = True
        return job.wait(10)

    def send(self, host, *messages):
        for message in messages:
            host.send(host.dial.talk.encode_extension(message))

    def restart(self, job, grace=None):
        job.run.restart("why", OPERATOR, grace)
        return job.wait(1)

    def abort(self, job, grace=None):
        job.run.abort("why", OPERATOR, grace)
        return job.wait(1)

    def depart(self, job, name, signal="SIGTERM"):
        self.send(job[name], Departing(signal), Stopping(30))
        return job.wait(1)

    def assert_granted(self, job, *periods):
        for name in "ab":
            self.assertEqual([grant.secs for grant in job[name].list_received(GraceGranted)], list(periods))

    def assert_grant_precedes(self, host, kind):
        kinds = [type(message) for message in host.received]
        self.assertLess(kinds.index(GraceGranted), kinds.index(kind))


class CauseTests(GraceTestCase):
    def test_restart_gets_ten_minutes(self):
        job = self.restart(self.start())
        self.assert_granted(job, 600)
        self.assert_grant_precedes(job["a"], RoundEnded)
        self.assertEqual(job["s"].list_received(GraceGranted), [])

    def test_exclusion_gets_ten_minutes(self):
        job = self.start()
        job.run.exclude("b", "why", OPERATOR)
        self.assert_granted(job.wait(1), 600)

    def test_arrival_gets_ten_minutes(self):
        job = self.start(spares="", max_ranks=3, grow_secs=1)
        job.join("c", DEFAULT_AGENT)
        self.assert_granted(job.wait(3), 600)

    def test_abort_gets_ten_minutes(self):
        job = self.abort(self.start())
        self.assert_granted(job, 600)
        self.assert_grant_precedes(job["a"], Abort)

    def test_stopped_controller_gives_ten_minutes(self):
        job = self.start()
        job.harness.controller.stop()
        self.assert_granted(job.wait(1), 600)

    def test_signal_to_the_controllers_launcher_gets_ten_minutes(self):
        job = self.start()
        job.harness.controller.record_signal("SIGTERM", "a", is_stop=True)
        self.assert_granted(self.depart(job, "a"), 600)
        self.assertEqual(job.harness.controller.build_report().stop.grace, 600)

    def test_departure_gets_two_minutes_if_a_world_follows(self):
        self.assert_granted(self.depart(self.start(), "b"), 120)

    def test_departure_gets_ten_minutes_without_a_restart(self):
        self.assert_granted(self.depart(self.start(spares="", restarts=0), "b"), 600)

    def test_later_signal_to_the_launcher_extends_a_departure(self):
        job = self.depart(self.start(), "b")
        job.harness.controller.record_signal("SIGTERM", "a", is_stop=True)
        self.assert_granted(job.wait(1), 120, 600)

    def test_departure_does_not_shorten_a_restart(self):
        self.assert_granted(self.depart(self.restart(self.start()), "b"), 600)

    def test_signal_to_one_rank_is_a_failure(self):
        job = self.start(spares="", restarts=0)
        job["b"].fail(None, -15)
        self.assert_granted(job.wait(2))

    def test_failure_gets_no_grant(self):
        for restarts in (0, 1):
            with self.subTest(restarts=restarts):
                job = self.start(spares="", restarts=restarts)
                job["b"].fail()
                self.assert_granted(job.wait(2))

    def test_signal_or_abort_after_a_failure_gets_no_grant(self):
        job = self.start()
        job["b"].fail()
        self.depart(job.wait(2), "a")
        job.harness.controller.record_signal("SIGTERM", "a", is_stop=True)
        self.assert_granted(self.abort(job))

    def test_host_that_has_lost_its_launcher_gets_no_grant(self):
        self.assert_granted(self.depart(self.start(), "b", signal=None))

    def test_restart_that_the_operator_did_not_ask_for_gets_no_grant(self):
        job = self.start()
        job.run.request_restart("wrong imports")
        self.assert_granted(job.wait(1))

    def test_host_that_cannot_restart_gets_the_period_of_an_abort(self):
        self.assert_granted(self.abort(self.start(options=replace(DEFAULT_AGENT, ready_secs=None))), 600)

    def test_job_without_a_world_grants_nothing(self):
        job = Job(self.kernel, rounds(2), "a")
        job.run.grace.handle_launcher_signal()
        self.send(job["a"], StillStopping(0, (0,), 5))
        self.assertEqual((job.wait(2).run.grace.describe_delay(), job.run.grace.list_stopping_hosts()), (None, []))
        self.assertEqual(self.abort(job, 5)["a"].list_received(GraceGranted), [])


class WaitTests(GraceTestCase):
    def test_slow_host_is_awaited_for_its_grant(self):
        job = self.restart(self.start())
        self.assert_between(job.measure_loss("b"), 625, 631)

    def test_countdown_to_the_join_timeout_allows_for_the_grant(self):
        job = self.restart(self.start()).wait(500)
        self.assertGreaterEqual(job.run.window.countdowns()[1], 125)

    def test_host_with_its_own_period_is_not_awaited_for_longer(self):
        job = self.restart(self.start(options=EXPLICIT_AGENT))
        self.assert_between(job.measure_loss("b"), 55, 61)

    def test_reset_during_a_restart_delays_the_next_world_by_the_grant(self):
        job = self.restart(self.start())
        job["a"].report_ready()
        job["b"].dial.reset()
        self.assert_between(job.measure(lambda: job.world == "as"), 605, 606)

    def test_announcement_that_has_crossed_the_grant_does_not_shorten_the_fence(self):
        job = self.depart(self.start(), "b")
        job["a"].report_ready()
        job["b"].dial.reset()
        self.assert_between(job.measure(lambda: job.world == "as"), 124, 126)

    def test_grant_extends_an_announced_stop(self):
        job = self.start()
        self.send(job["b"], Stopping(30))
        self.restart(job)["a"].report_ready()
        job["b"].dial.reset()
        self.assert_between(job.measure(lambda: job.world == "as"), 604, 606)

    def test_announced_exit_ends_the_fence(self):
        job = self.depart(self.start(), "b")
        job["a"].report_ready()
        self.send(job["b"], Stopping(0))
        job["b"].dial.reset()
        self.assertLessEqual(job.measure(lambda: job.world == "as"), 6)

    def test_unreachable_host_gets_its_grant_only_on_its_return(self):
        job = self.restart(self.start(spares="").cut("b").wait(12))
        member = job.run.ledger.member("b")
        self.assertEqual(job.run.latest_round.grants.get_max_grace(member), 30)
        job.restore("b").measure(lambda: job["b"].list_received(GraceGranted))
        self.assertEqual(job.run.latest_round.grants.get_max_grace(member), 600)

    def test_next_round_starts_with_the_hosts_own_period(self):
        job = self.restart(self.start())
        for name in "ab":
            job[name].report_ready()
        job.wait(2)["b"].dial.reset()
        job["a"].is_slow = False
        self.assert_between(job.measure(lambda: job.world == "as"), 35, 36)


class OperatorPeriodTests(GraceTestCase):
    def test_period_applies_to_a_host_with_its_own(self):
        job = self.restart(self.start(options=EXPLICIT_AGENT), 200)
        self.assertEqual(job["b"].list_received(GraceGranted), [GraceGranted(0, 200, is_explicit=True)])
        self.assert_between(job.measure_loss("b"), 225, 231)

    def test_default_never_replaces_the_operators_period(self):
        self.assert_granted(self.abort(self.restart(self.start(), 5)), 5)

    def test_restart_shortens_a_restart(self):
        job = self.restart(self.start())
        self.assertEqual(restart_run(job.run, OPERATOR, b'{"stop_grace":0}'), {"shortened": True, "stopping_hosts": 2})
        self.assert_granted(job.wait(1), 600, 0)

    def test_abort_shortens_an_abort(self):
        job = self.abort(self.start()).wait(100)
        self.assertEqual(abort_run(job.run, OPERATOR, b'{"stop_grace":0}'), {"shortened": True, "stopping_hosts": 2})
        self.assert_granted(job.wait(1), 600, 0)

    def test_repeated_command_says_how_to_end_the_wait(self):
        job = self.abort(self.start())
        self.assertIn("add --stop-grace 0", str(self.assertRaises(HttpError, abort_run, job.run, OPERATOR, b"")))
        self.send(job["b"], StillStopping(0, (1,), 570))
        self.assertIn("for rank 1 to save", str(self.assertRaises(HttpError, abort_run, job.run, OPERATOR, b"")))

    def test_aborted_host_cannot_stay_for_longer_than_its_period(self):
        job = self.abort(self.start(), 40)
        self.assert_between(job.measure_loss("b"), 65, 71)

    def test_frozen_agent_gets_a_frame_that_its_guardian_can_see(self):
        for stop, count in ((self.restart, 2), (lambda job: job["a"].fail() or job.wait(2), 0)):
            job = self.start()
            stop(job)
            self.assertTrue(job.run.handle_freeze(job.run.ledger.member("b")))
            self.assertEqual(len(job.wait(1)["b"].list_received(GraceGranted)), count)

    def test_aborted_host_that_freezes_is_disconnected(self):
        job = self.abort(self.start())
        job["b"].freeze()
        self.assertLessEqual(job.measure_loss("b"), 31)


class SlowStopTests(GraceTestCase):
    def test_one_line_names_the_slow_ranks_of_all_hosts(self):
        job = self.restart(self.start())
        self.send(job["a"], StillStopping(0, (0,), 570))
        self.send(job.wait(0.5)["b"], StillStopping(0, (1,), 570))
        wait = "waiting up to 9 min 30 s for ranks 0-1 to save and exit"
        line = f"{wait}; to end the wait, run flodl-tw restart --stop-grace 0 HOST:PORT, with this controller's address"
        self.assertEqual([notice for notice in job.wait(5)["a"].list_notices() if "to save" in notice], [line])

    def test_host_names_only_its_own_ranks_of_the_latest_round(self):
        job = self.abort(self.start())
        self.send(job["a"], StillStopping(0, (0, 1), 570))
        self.send(job["b"], StillStopping(7, (1,), 570))
        self.assertEqual(job.run.grace.describe_delay(), StopDelayed((0,), 1, 570, False, ""))

    def test_ranks_that_have_exited_meanwhile_are_not_named(self):
        job = self.restart(self.start())
        self.send(job["a"], StillStopping(0, (0,), 570))
        job["a"].report_ready()
        self.assertEqual([notice for notice in job.wait(5)["a"].list_notices() if "to save" in notice], [])

    def test_remedy_names_a_launchers_job(self):
        self.assertTrue(StopDelayed((0,), 1, 5, False, "j1").text.endswith("flodl-tw abort --stop-grace 0 --job j1"))
