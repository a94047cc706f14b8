"""What the status and the report say while a job stops, and afterward."""

import json
from dataclasses import replace

from flodl_tw.cli.run_text import read_hosts
from flodl_tw.cli.status_text import format_result, format_round_history
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.status.report import KilledRanks, StopFailure
from flodl_tw.core.status.report_text import format_report
from flodl_tw.core.wire.extensions import Departing
from flodl_tw.core.wire.kills import RanksKilled
from flodl_tw.core.wire.negotiation import JoinOptions
from flodl_tw.core.wire.stop_failures import StopFailed
from flodl_tw.storage import liveness
from flodl_tw.testing import ClockedController, make_hello
from flodl_tw.web.run_json import RunJson
from tests.support.in_memory import InMemoryTestCase
from tests.support.stored_report import WriterTestCase


class StoppingTests(WriterTestCase):
    def setUp(self):
        super().setUp()
        self.start(restarts=3)
        self.controller = self.world.harness.controller
        self.controller.record_job("a" * 12, ("flodl-tw", "launch"), "train.py")
        self.train(10)

    def send(self, index, frame):
        host = self.world.hosts[index]
        host.send(host.talk.encode_extension(frame))
        self.world.harness.turn()

    def advance(self, secs):
        self.world.harness.clock.pump([1] * secs)

    def format_stored(self):
        return "\n".join(format_report(self.read()))

    def list_shown_ranks(self):
        return [list(row.ranks) for row in read_hosts(Fields(self.world.fetch()))]

    def kill_launcher(self):
        self.patch(liveness, "read_start_ticks", lambda pid: None)

    def test_departure_of_the_launcher_is_not_a_restart(self):
        self.controller.record_signal("SIGTERM", "h0", is_stop=True)
        self.send(0, Departing("SIGTERM"))
        run = self.world.fetch()
        self.assertEqual((run["round"], run["restarts"], run["restarts_left"]), (0, 0, 3))
        self.assertEqual(format_round_history(run), [])
        self.assertEqual(self.list_shown_ranks(), [[0], [1], [2]])
        self.assertIn("is stopping: the launcher received SIGTERM", format_result("here", Fields(run))[0])
        self.assertEqual(run["members"][0]["status"], "stopping")
        self.advance(5)
        self.assertIn(": stopping after", self.format_stored())

    def test_interrupted_job_keeps_its_last_world(self):
        self.controller.record_signal("SIGINT", "h0", is_stop=True)
        for index, host in enumerate(self.world.hosts):
            self.send(index, Departing("SIGINT"))
            host.hang_up()
        self.advance(1)
        for status in ("stopping", "stopped"):
            run = json.loads(RunJson(self.controller, self.world.harness.front).body())
            self.assertEqual((run["joined_ranks"], run["joined_hosts"], len(run["progress"]["ranks"])), (3, 3, 3))
            self.assertEqual(
                [(each["ranks"], each["status"]) for each in run["members"]], [([rank], status) for rank in range(3)]
            )
            self.assertEqual([item["what"] for item in run["troubles"] if not item["harmless"]], [])
            self.assertEqual(run["window"]["missing_hosts"], [])
            self.controller.stop()

    def test_departure_of_another_host_is_a_restart_without_a_spare(self):
        self.send(1, Departing("SIGTERM"))
        run = self.world.fetch()
        self.assertEqual((run["display_status"], run["restarts"], run["waiting"]), ("restarting", 1, []))

    def test_report_of_an_abort_covers_the_save(self):
        self.world.run.abort("enough", "here")
        self.advance(20)
        self.assertIn("the job is stopping", self.world.fetch()["details"][-1])
        self.assertEqual(self.world.fetch()["troubles"], [])
        self.assertIn("the job was stopping", self.format_stored())
        self.assertEqual({member["status"] for member in self.world.fetch()["members"]}, {"stopping"})
        self.assertEqual(self.list_shown_ranks(), [[0], [1], [2]])
        self.controller.stop()
        self.assertIn("aborted after 30 s", self.controller.finish_summary().lines[0])
        self.advance(20)
        self.kill_launcher()
        self.assertIn("aborted after 30 s", self.format_stored())
        self.assertNotRegex(self.format_stored(), "failed|stopping")
        self.assertEqual(self.read().result, "failed")

    def test_killed_launcher_keeps_its_first_stop_signal(self):
        self.controller.record_signal("SIGINT", "h0", is_stop=True)
        self.controller.record_signal("SIGTERM", "h0", is_stop=True)
        self.advance(5)
        self.kill_launcher()
        self.assertIn("killed while it was stopping after SIGINT", self.format_stored())

    def test_killed_launcher_keeps_a_warning_signal(self):
        self.controller.record_signal("SIGUSR1", "h0", is_stop=False)
        self.advance(5)
        self.kill_launcher()
        self.assertIn("SIGUSR1", self.format_stored())
        self.assertNotIn("stopping", self.format_stored())

    def test_killed_ranks_of_all_hosts_are_merged(self):
        self.world.run.restart("new code", "here")
        self.advance(1)
        self.send(2, RanksKilled(0, (2,), 3, has_shell=True))
        for _ in range(2):
            self.send(0, RanksKilled(0, (0,), 3))
        self.advance(5)
        self.assertEqual(self.read().rounds[0].killed, KilledRanks((0, 2), 2, 3, has_shell=True))
        self.assertRegex(self.format_stored(), r"ranks 0, 2 after a grace period of 3 s.*exec python")

    def test_failed_saves_are_grouped_by_error(self):
        self.world.run.restart("new code", "here")
        self.advance(1)
        for rank in (2, 1, 1):
            self.send(rank, StopFailed(0, rank, f"OSError: https://me:hunter2secret@store/{rank}.pt"))
        self.advance(5)
        self.assertRegex(self.format_stored(), "ranks 1-2 failed during the stop.*incomplete: OSError")
        self.assertNotIn("hunter2secret", self.format_stored())

    def test_peer_that_waits_for_a_failed_save_is_not_named(self):
        self.send(1, StopFailed(0, 1, "OSError"))
        self.send(2, RanksKilled(0, (2,), 3))
        self.advance(5)
        self.assertIn("killed the remaining ranks", self.format_stored())
        self.assertNotIn("rank 2", self.format_stored())

    def test_shared_error_does_not_name_its_sender(self):
        self.send(0, StopFailed(0, 0, "CheckpointException on rank 2", is_shared=True))
        self.advance(5)
        self.assertEqual(self.read().rounds[0].stop_failures, [StopFailure("CheckpointException on rank 2")])
        self.assertIn("a distributed save failed", self.format_stored())

    def test_kill_can_be_reported_without_a_control_connection(self):
        self.controller.reporter.record_stop_report(RanksKilled(0, (1,), 30, False))
        self.assertEqual(self.controller.build_report().rounds[0].killed.ranks, (1,))

    def test_failed_saves_of_a_large_job_are_bounded(self):
        for rank in range(2048):
            self.controller.reporter.record_stop_report(StopFailed(0, rank, f"OSError: {chr(0x4E00 + rank)}"))
        groups = self.controller.build_report().rounds[0].stop_failures
        self.assertEqual([(len(each.ranks), each.rank_count) for each in groups], [(1, 1)] * 4 + [(64, 2044)])

    def test_failed_save_of_another_host_or_round_is_ignored(self):
        self.send(1, StopFailed(0, 0, "OSError"))
        self.send(0, StopFailed(7, 0, "OSError"))
        self.assertEqual(self.controller.build_report().rounds[0].stop_failures, [])

    def test_kill_of_another_host_or_round_is_ignored(self):
        killed = RanksKilled(0, (0,), 3)
        self.send(1, killed)
        self.send(0, replace(killed, round=7))
        self.assertIsNone(self.controller.build_report().rounds[0].killed)


class MissingNodeTests(InMemoryTestCase):
    def test_stopping_job_does_not_announce_a_wait_for_nodes(self):
        for is_stop in (False, True):
            harness = ClockedController()
            notices = []
            harness.controller.announcer.on_notice = notices.append
            host = harness.dial()
            host.send(host.talk.hello(make_hello("a"), JoinOptions(nnodes=(2, 2))))
            harness.controller.record_signal("SIGHUP", "a", is_stop=is_stop)
            harness.clock.pump([1] * 5)
            self.assertEqual(len(notices), 0 if is_stop else 1)
