"""The status of a run and its hosts, as the dashboard and ``flodl-tw status`` show it."""

import json

from flodl_tw.cli.run_text import format_progress, read_hosts
from flodl_tw.cli.screen import YELLOW
from flodl_tw.cli.status_text import format_result, format_round_history
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.status.conditions import list_host_statuses
from flodl_tw.core.wire.extensions import Ready
from flodl_tw.core.wire.progress import FINISHED, IDLE, NO_SIGNAL, STARTING
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.core.wire.refusals import Refusal, RefusalCode
from flodl_tw.web.actions import abort_run
from flodl_tw.web.run_json import RunJson
from tests.support.displays import restart
from tests.support.in_memory import InMemoryTestCase
from tests.unit.core.run.reporting import ReportingWorld, sample


def raise_errors(world, *messages):
    for rank, (host, message) in enumerate(zip(world.hosts, messages, strict=False)):
        error = host.talk.encode_error_report(rank, RankError("RuntimeError", message, StackFrame.parse("a.py:1 in f")))
        host.send(error + host.talk.encode_exit(rank, 1))
    world.harness.turn()
    return world


class StatusTests(InMemoryTestCase):
    def assert_status(self, world, status, hosts=None, word=None):
        run, word = world.fetch(), word or status
        self.assertEqual((run["status"], run["display_status"]), (status, word))
        self.assertRegex(format_result("a:1", Fields(run))[0], rf"^Run {run['run_id']} at a:1 \w+ {word}\b")
        self.assertEqual([row.state for row in read_hosts(Fields(run))], hosts or [word] * 3)
        return run

    def test_status_follows_progress(self):
        world = ReportingWorld().report(*[sample(0, probe=IDLE)] * 3, secs=20)
        self.assertEqual(
            format_progress(Fields(self.assert_status(world, "starting"))), ["progress: no collectives yet"]
        )
        self.assert_status(world.train(), "training")
        self.assert_status(world.report(4, 3, 4, secs=15), "paused")
        self.assert_status(world.report(4, 3, 4, secs=50), "stalled", ["stalled", "suspected", "stalled"])

    def test_headline_denies_a_step_only_if_one_would_be_visible(self):
        for probe, text in ((IDLE, "progress is not visible"), (STARTING, "no training step yet")):
            world = ReportingWorld().report(*[sample(0, probe=probe)] * 3, secs=20)
            self.assertIn(text, self.assert_status(world, "starting")["headline"])

    def test_refused_duplicate_does_not_make_a_member_suspect(self):
        world = ReportingWorld()
        refusal = Refusal(RefusalCode.DUPLICATE_HOST, "already joined", "stop it", "'h0'")
        world.run.window.refused_hosts.add("'h0'", "10.0.0.9", refusal, world.run.window.age)
        world.train()
        self.assertIn("no problems detected", self.assert_status(world, "training")["headline"])
        self.assert_status(world.report(4, 3, 4, secs=65), "stalled", ["stalled", "suspected", "stalled"])

    def test_silent_host_is_named_until_it_responds(self):
        world = ReportingWorld().train()
        world.run.links.silent[world.run.ledger.member("h1")] = 0.0
        run = self.assert_status(world, "training", ["training", "silent", "training"], word="degraded")
        self.assertEqual((run["silent_hosts"], run["headline"]), (["h1"], "host h1: not responding"))
        world.run.links.silent.clear()
        self.assertIn("no problems detected", self.assert_status(world.report(4, 4, 4, secs=2), "training")["headline"])

    def test_silent_spare_is_not_called_available(self):
        run = ReportingWorld().train().fetch() | {"waiting": [{"host": "c", "ranks": 1}], "silent_hosts": ["c"]}
        self.assertEqual(format_round_history(run), ["spares that are not responding: c"])

    def test_suspended_job_is_paused(self):
        self.assert_status(ReportingWorld().train().report(*[sample(3, state="T")] * 3, secs=15), "paused")

    def test_unmonitored_ranks_are_not_called_healthy(self):
        for world in (
            ReportingWorld(foreign=(0, 1, 2)),
            ReportingWorld().report(*[sample(0, probe=NO_SIGNAL)] * 3, secs=5),
            ReportingWorld().train().report(sample(3, probe=FINISHED), *[sample(3, probe=NO_SIGNAL)] * 2, secs=5),
        ):
            self.assertIn("not monitored", self.assert_status(world, "training")["headline"])

    def test_exiting_ranks_are_not_called_unmonitored(self):
        world = ReportingWorld().train().report(*[sample(3, probe=FINISHED)] * 3, secs=5)
        run = self.assert_status(world, "training")
        self.assertIn("waiting for them to exit", run["headline"])
        self.assertEqual(format_progress(Fields(run)), ["progress: the ranks are exiting"])

    def test_hang_stays_visible_after_a_restart(self):
        world = ReportingWorld(110, restarts=1).train()
        progress = world.fetch()["progress"]
        self.assert_status(world.report(4, 3, 4, secs=113), "restarting", ["getting-ready"] * 3)
        for host in world.hosts:
            host.send(host.talk.encode_extension(Ready(0)))
        world.harness.turn()
        run = self.assert_status(world, "starting", word="restarting")
        self.assertEqual({member["status"] for member in run["members"]}, {"restarting"})
        self.assertGreaterEqual(run["report"]["totals"]["stalled"], 110)
        self.assertIn("longest pause in training 1 min 50 s", format_progress(Fields(run | {"progress": progress}))[0])

    def test_restarted_program_without_visible_progress_is_starting(self):
        world = ReportingWorld(restarts=1).report(*[sample(0, probe=IDLE)] * 3, secs=3)
        world.run.restart("new code", "here")
        world.harness.turn()
        restart(world).report(*[sample(0, probe=IDLE)] * 3, secs=20)
        run = self.assert_status(world, "starting")
        self.assertIn("progress is not visible", run["headline"])
        self.assertEqual(run["report"]["activity"], "starting")

    def test_restarted_program_that_has_trained_is_restarting_during_its_imports(self):
        world = ReportingWorld(restarts=1).train()
        world.run.restart("new code", "here")
        world.harness.turn()
        self.assert_status(restart(world).report(*[sample(0, probe=IDLE)] * 3, secs=20), "starting", word="restarting")

    def test_abort_is_not_shown_as_a_failure(self):
        world = ReportingWorld().train()
        abort_run(world.run, "10.0.0.9", b'{"reason": "wrong data"}')
        run = self.assert_status(world, "failed", ["stopped"] * 3, word="aborted")
        self.assertEqual([item["harmless"] for item in run["troubles"]], [True])
        [line] = format_result("a:1", Fields(run | {"job_id": "0123abcd"}))
        self.assertEqual((line, line.color), ("Job 0123abcd at a:1 was aborted by the operator: wrong data.", YELLOW))

    def test_only_the_hung_host_has_failed(self):
        self.assert_status(
            ReportingWorld(5).train().report(4, 3, 4, secs=7), "failed", ["stopped", "failed", "stopped"]
        )

    def test_host_that_lost_its_peer_is_not_blamed(self):
        world = raise_errors(ReportingWorld().train(), "Connection closed by peer", "boom")
        run = self.assert_status(world, "failed", ["stopped", "failed", "stopped"])
        self.assertEqual([host for item in run["troubles"] for host in item["who"]], ["h1"])

    def test_interrupted_job_blames_no_host_and_points_to_its_report(self):
        world = ReportingWorld().train()
        world.harness.controller.reporter.interrupt("SIGINT")
        self.assert_status(raise_errors(world, "interrupted"), "interrupted", ["stopped"] * 3)
        (item,) = json.loads(RunJson(world.harness.controller, world.harness.front, "ab12").body())["troubles"]
        self.assertTrue(item["harmless"])
        self.assertIn("flodl-tw report --job ab12", item["todo"])

    def test_disconnected_host_is_away(self):
        run = ReportingWorld().train().fetch() | {"failover": {"away": ["h2"]}}
        self.assertEqual(list(list_host_statuses(run)), ["training", "training", "away"])
