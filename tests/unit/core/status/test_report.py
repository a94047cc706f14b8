"""Where a run's time went, and why its rounds ended."""

import json
from itertools import pairwise

from flodl_tw.core.json_fields import Fields, ShapeError
from flodl_tw.core.status.report import Report
from flodl_tw.core.status.report_builder import MAX_ROUNDS, ReportBuilder
from flodl_tw.core.status.report_evidence import describe_signal
from flodl_tw.core.status.timeline import MAX_SEGMENTS
from flodl_tw.core.wire.extensions import Departing, Ready
from flodl_tw.core.wire.progress import FINISHED, IDLE, NO_SIGNAL, STARTING
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import TIMEOUT, Cluster
from tests.unit.core.run.reporting import ReportingWorld, sample


def build(world):
    return world.harness.controller.reporter.build(world.harness.clock.seconds())


def train(world, first, steps=20, secs=1):
    for count in range(first, first + steps):
        world.report(count, count, count, secs=secs)
    return world


def wait(world, probe, secs, count=0, **fields):
    return world.report(*[sample(count, probe=probe, **fields)] * 3, secs=secs)


def apply(builder, at, event, **fields):
    builder.apply(Fields({"event": event, "run_id": "r", "time": at, **fields}), at)


class TimeTests(InMemoryTestCase):
    def assert_times(self, world, **expected):
        report = build(world)
        for kind, secs in report.totals.items():
            self.assertLessEqual(abs(secs - expected.get(kind, 0)), 1 if kind in expected else 0, report.totals)
        self.assertAlmostEqual(sum(report.totals.values()), report.secs)
        self.assertTrue(all(before.end == after.start for before, after in pairwise(report.segments)))

    def test_hang_is_stalled_from_the_last_progress_and_survives_the_restart(self):
        world = wait(ReportingWorld(110, restarts=1), IDLE, 15)
        self.assert_times(world, starting=15)
        train(world, 1).report(21, 20, 21, secs=120)
        self.assert_times(world, starting=15, progressing=20, stalled=110, restarting=9)
        view = world.harness.controller.report_view()
        self.assertEqual((view["longest_pause_secs"], view["activity"]), (110, "restarting"))
        self.assertEqual((view["rounds"][0]["result"], view["rounds"][0]["rank"]), ("failed", 1))

    def test_hang_that_torch_ends_is_stalled(self):
        world = train(ReportingWorld(), 1).report(21, 20, 21, secs=30)
        host = world.hosts[0]
        host.send(host.talk.encode_error_report(0, TIMEOUT) + host.talk.encode_exit(0, 1))
        world.harness.turn()
        world.harness.clock.advance(100)
        self.assert_times(world, progressing=20, stalled=30)

    def test_restart_includes_the_exit_of_the_ranks(self):
        world = wait(train(ReportingWorld(restarts=1), 1), FINISHED, 5, 20)
        world.hosts[1].send(world.hosts[1].talk.encode_exit(1, 1))
        self.assert_times(wait(world, FINISHED, 8, 20), progressing=20, restarting=13)

    def test_imports_after_a_restart_are_restart_time(self):
        world = train(wait(ReportingWorld(restarts=1), IDLE, 15), 1)
        world.hosts[1].send(world.hosts[1].talk.encode_exit(1, 1))
        world.harness.turn()
        for host in world.hosts:
            host.messages()
            host.send(host.talk.encode_extension(Ready(0)))
        world.harness.turn()
        world.start_round(1)
        self.assertEqual(build(world).restarts, 1)
        self.assert_times(wait(world, IDLE, 12), starting=15, progressing=20, restarting=12)
        self.assert_times(train(wait(world, STARTING, 5), 1), starting=15, progressing=40, restarting=17)

    def test_interruption_is_not_a_restart(self):
        world = train(ReportingWorld(restarts=1), 1)
        world.harness.controller.reporter.interrupt("SIGINT")
        wait(world, FINISHED, 5, 20).hosts[1].send(world.hosts[1].talk.encode_exit(1, 1))
        self.assert_times(wait(world, FINISHED, 8, 20), progressing=20, unknown=13)

    def test_stall_that_ends(self):
        world = train(train(ReportingWorld(), 1).report(20, 20, 20, secs=80), 21)
        self.assert_times(world, progressing=40, stalled=80)

    def test_slow_step_is_progress_only_once_it_completes(self):
        world = train(train(ReportingWorld(), 1), 21, steps=3, secs=30)
        self.assert_times(world, progressing=80, unknown=30)

    def test_slow_startup_is_stalled_only_until_it_completes(self):
        world = wait(wait(ReportingWorld(), IDLE, 10), STARTING, 90)
        self.assert_times(world, starting=10, stalled=90)
        self.assert_times(train(world, 1), starting=100, progressing=20)

    def test_unmonitored_ranks_make_no_progress(self):
        self.assert_times(wait(ReportingWorld(), NO_SIGNAL, 9), unknown=9)
        self.assert_times(wait(ReportingWorld(), IDLE, 130), unknown=130)

    def test_debugger_is_not_progress(self):
        world = train(ReportingWorld(), 1).report(20, 20, sample(20, probe=NO_SIGNAL, state="t"), secs=30)
        self.assert_times(train(world, 21), progressing=40, unknown=30)

    def test_suspension_is_not_progress(self):
        world = wait(train(ReportingWorld(), 1), "a", 30, 20, state="T").report(20, 20, 20, secs=3)
        self.assert_times(train(world, 21), progressing=40, unknown=33)


class RoundTests(InMemoryTestCase):
    def test_late_root_cause_replaces_the_first(self):
        report = build(Cluster().play("timeout:a+throw:b"))
        self.assertEqual([(each.result, each.host) for each in report.rounds], [("failed", "b"), ("running", None)])
        self.assertIn("bad batch", report.rounds[0].cause)
        self.assertEqual(report.hosts, ("a", "b"))

    def test_signal_interrupts_unless_the_run_has_ended(self):
        for before, after, result in (("", "crash:a", "interrupted"), ("crash:a", "", "failed")):
            cluster = Cluster(restarts=0)
            builder = cluster.harness.controller.reporter
            cluster.play(before)
            builder.interrupt("SIGINT")
            cluster.play(after)
            (entry,) = builder.report.rounds
            self.assertEqual(
                (builder.report.result, entry.result, entry.host), (result, result, "a" if before else None)
            )

    def test_stall_is_kept_only_if_it_lasts_until_the_round_ends(self):
        world = train(ReportingWorld(), 1).report(21, 20, 21, secs=80)
        self.assertIn("rank 1 of host", build(world).rounds[0].stall)
        self.assertIsNone(build(train(world, 22)).rounds[0].stall)
        world.report(42, 42, 41, secs=80).harness.controller.reporter.interrupt("SIGTERM")
        world.harness.controller.stop()
        (entry,) = build(world).rounds
        self.assertEqual((entry.result, entry.cause), ("interrupted", None))
        self.assertIn("rank 2 of host", entry.stall)

    def test_ctrl_c_on_another_host_interrupts(self):
        for name, result in (("SIGINT", "interrupted"), ("SIGTERM", "failed")):
            cluster = Cluster(restarts=0)
            builder, peer = cluster.harness.controller.reporter, cluster.peers["b"]
            peer.send(peer.talk.encode_extension(Departing(name)))
            cluster.play("drop:b")
            self.assertEqual(builder.report.result, result)

    def test_preemption_is_not_a_failed_round(self):
        cluster = Cluster()
        peer = cluster.peers["b"]
        peer.send(peer.talk.encode_extension(Departing("SIGTERM")))
        self.assertEqual(build(cluster.play("drop:b")).rounds[0].result, "restarted")

    def test_long_run_keeps_its_totals_and_last_failure(self):
        builder = ReportBuilder(0)
        for number in range(300):
            at = 10 * number
            apply(builder, at + 1, "world-forms", round=number, ranks=1, hosts=1)
            apply(builder, at + 1, "world-trains")
            apply(builder, at + 10, "round-over", cause="loss" if number <= 99 else "growth", why="x")
        report = builder.build(3000)
        self.assertEqual((len(report.rounds), len(report.segments)), (MAX_ROUNDS, MAX_SEGMENTS))
        self.assertEqual([each.round for each in report.rounds if each.result == "failed"], [0, 99])
        self.assertEqual((report.totals["restarting"], report.segments[0].start, report.restarts), (299, 0, 299))

    def test_events_suffice_for_stalls_and_causes(self):
        builder = ReportBuilder(0)
        apply(builder, 1, "world-forms", round=0, ranks=1, hosts=1)
        apply(builder, 1, "receipt", hosts=[{"host": "a"}])
        apply(builder, 1, "world-trains")
        apply(builder, 90, "progress-stalled", secs=60, text="no progress")
        apply(builder, 100, "run-ended", phase="failed", why="first")
        apply(builder, 101, "cause-revised", reason="second")
        report = builder.build(200)
        self.assertEqual(report.segments, [("starting", 0, 1), ("unknown", 1, 30), ("stalled", 30, 100)])
        self.assertEqual((report.reason, report.hosts), ("second", ("a",)))

    def test_revised_cause_gives_a_running_run_no_reason(self):
        builder = ReportBuilder(0)
        apply(builder, 1, "world-forms", round=0, ranks=1, hosts=1)
        apply(builder, 2, "round-over", cause="loss", why="first")
        apply(builder, 3, "cause-revised", reason="second")
        (entry,) = builder.report.rounds
        self.assertEqual((entry.result, entry.cause), ("failed", "second"))
        self.assertIsNone(builder.report.reason)

    def test_forwarded_signal_is_named_once_the_ranks_have_exited(self):
        cluster = Cluster()
        builder, clock = cluster.harness.controller.reporter, cluster.harness.clock
        builder.record_signal("SIGUSR1", clock.seconds())
        self.assertIsNone(describe_signal(build(cluster)))
        report = build(cluster.play("wait:3 crash:a"))
        self.assertRegex(describe_signal(report), "^the ranks of round 0 exited within [3-9] s of receiving SIGUSR1")
        self.assertEqual(Report.from_json(Fields(json.loads(json.dumps(report.as_json())))), report)

    def test_signal_after_the_ranks_have_exited_is_ignored(self):
        cluster = Cluster(restarts=0)
        builder = cluster.harness.controller.reporter
        cluster.play("crash:a")
        builder.record_signal("SIGHUP", cluster.harness.clock.seconds())
        self.assertIsNone(builder.report.rounds[0].signal)

    def test_launcher_failure_is_the_reason_only_if_the_run_has_no_other(self):
        for script, reason in (("", "this host is unhealthy"), ("crash:a", "rank 0 of host 'a'")):
            cluster = Cluster(restarts=0)
            builder = cluster.harness.controller.reporter
            builder.record_launcher_failure("this host is unhealthy")
            cluster.play(script).harness.controller.stop()
            self.assertIn(reason, builder.report.reason)

    def test_kind_comes_from_the_failure(self):
        hang = train(ReportingWorld(110, restarts=1), 1).report(21, 20, 21, secs=120)
        self.assertEqual(build(hang).rounds[0].kind, "hang")
        self.assertEqual([each.kind for each in build(Cluster().play("crash:a")).rounds], ["rank-exit", None])

    def test_kind_is_inferred_only_if_the_report_has_none(self):
        stored = json.loads(json.dumps(build(Cluster().play("crash:a")).as_json()))
        stored["rounds"][0]["cause"] = "hang: no progress for 10 s"
        self.assertEqual(Report.from_json(Fields(stored)).rounds[0].kind, "rank-exit")
        for entry in stored["rounds"]:
            del entry["kind"]
        self.assertEqual([each.kind for each in Report.from_json(Fields(stored)).rounds], ["hang", None])

    def test_json_round_trip(self):
        report = build(Cluster().play("wait:3 crash:a wait:2"))
        stored = json.loads(json.dumps(report.as_json()))
        self.assertEqual(Report.from_json(Fields(stored)), report)
        for damage in ({"format": 2}, {"began_at": 1e300}):
            self.assertRaises(ShapeError, Report.from_json, Fields(stored | damage))
