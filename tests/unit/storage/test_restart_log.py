"""The file with one line per restart."""

import json
import tempfile
from functools import partial
from pathlib import Path

from twisted.logger import LogLevel

from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.storage import restart_log, run_archive
from flodl_tw.storage.restart_log import write_restart
from flodl_tw.testing import ClockedController
from tests.support import restarts
from tests.support.in_memory import InMemoryTestCase


class RestartLogTests(InMemoryTestCase):
    def setUp(self):
        super().setUp()
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        self.patch(restarts, "ClockedController", partial(ClockedController, history=Path(temp_dir.name)))
        self.cluster = restarts.Cluster()
        self.path = Path(temp_dir.name, f"{self.cluster.run.run_id}.restarts")

    def read(self, *keys):
        return [tuple(json.loads(line)[key] for key in keys) for line in self.path.read_text().splitlines()]

    def test_restarts_are_recorded_after_the_event_file_is_full(self):
        self.patch(run_archive, "MAX_EVENT_BYTES", 0)
        self.patch(run_archive, "MAX_WORLD_BYTES", 0)
        self.cluster.play("crash:a drop:b join:c")
        self.cluster.harness.http(b"POST /restart HTTP/1.0\r\n\r\n")
        self.cluster.play("wait:1")
        self.assertEqual(
            self.read("round", "cause", "kind", "host", "rank"),
            [(0, "loss", "rank-exit", "a", 0), (1, "loss", "host-lost", "b", None), (2, "operator", None, None, None)],
        )

    def test_late_root_cause_replaces_the_line(self):
        self.cluster.timeout("a")
        self.cluster.harness.turn()
        ((time, host),) = self.read("time", "host")
        self.assertIsNone(host)
        self.cluster.play("wait:1+throw:b")
        self.assertEqual(self.read("time", "host"), [(time, "b")])

    def test_reason_is_private_short_and_redacted(self):
        self.cluster.throw("a", RankError("ValueError", "api_key=unregistered " + "long " * 100))
        self.cluster.play("crash:a")
        ((reason,),) = self.read("reason")
        self.assertNotIn("unregistered", reason)
        self.assertEqual(len(reason), restart_log.MAX_REASON_CHARS)
        self.assertEqual(self.path.stat().st_mode & 0o077, 0)

    def test_stopping_the_job_blames_no_host(self):
        self.cluster.harness.controller.record_signal("SIGTERM", "a", is_stop=True)
        self.cluster.play("crash:b")
        self.assertFalse(self.path.exists())

    def test_file_outlives_all_hosts_and_is_deleted_with_its_run(self):
        self.cluster.play("drop:a drop:b wait:601 wait:601")
        self.assertTrue(self.cluster.run.state.has_ended)
        self.assertEqual(self.read("host"), [("a",)])
        self.patch(run_archive, "MAX_RUNS", 2)
        self.cluster.play("join:a join:b finish:a finish:b drop:a drop:b")
        self.assertFalse(self.path.exists())

    def test_write_error_is_only_logged(self):
        self.path.mkdir()
        self.assertEqual(self.cluster.play("crash:a").world, "ab")
        self.line(".restarts cannot be written", level=LogLevel.error)

    def test_only_a_partial_line_is_removed(self):
        for text in ('{"round":0}\n{"rou', '{"round":0}', '{"round":0}\n{"round":2,"time":1}'):
            self.path.write_text(text)
            write_restart(self.path, {"round": 2})
            self.assertEqual(self.read("round"), [(0,), (2,)])

    def test_full_file_keeps_its_newest_lines(self):
        self.patch(restart_log, "MAX_RESTART_BYTES", 200)
        for number in range(50):
            write_restart(self.path, {"round": number})
            self.assertLessEqual(self.path.stat().st_size, 200)
        self.assertEqual(self.read("round")[-7:], [(number,) for number in range(43, 50)])
