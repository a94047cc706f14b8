"""The run archive: contents, retention and crash recovery."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

from twisted.logger import LogLevel

from flodl_tw.core.run.settings import AfterRun
from flodl_tw.core.wire.messages import WorldFormed
from flodl_tw.storage import run_archive
from flodl_tw.testing import ClockedController, FakeDial
from flodl_tw.util.io_thread import FileIoExecutor
from tests.support.agent_dial import AgentDial
from tests.support.in_memory import InMemoryTestCase, join_hosts, window
from tests.support.restarts import BUG, TIMEOUT, rounds


class RunArchiveTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        self.directory = Path(temp_dir.name, "runs")
        self.directory.mkdir()

    def create_harness(self, **fields: Any) -> ClockedController:
        settings = window(target_ranks=2, min_rank_start=2)
        return ClockedController(settings, history=self.directory, **{"after_run": AfterRun.REARM, **fields})

    def form_world(self, harness: ClockedController) -> list[FakeDial]:
        conns = join_hosts(harness, 2)
        harness.turn()
        return conns

    def run_one(self, harness: ClockedController, code: int = 0) -> str:
        """Complete a run and return its ID."""
        run_id = harness.controller.run.run_id
        for rank, conn in enumerate(self.form_world(harness)):
            conn.send(conn.talk.encode_exit(rank, code))
            conn.hang_up()
        harness.turn()
        return run_id

    def get(self, harness: ClockedController, path: str) -> bytes:
        head, _, body = harness.http(f"GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()).partition(b"\r\n\r\n")
        self.assertIn(b" 200 ", head.splitlines()[0])
        return body

    def test_archive_has_summary_events_and_assignments(self) -> None:
        harness = self.create_harness()
        first, second = self.run_one(harness), self.run_one(harness, 3)
        now, failed, done = json.loads(self.get(harness, "/runs"))["runs"]
        self.assertEqual((now["run_id"], now["phase"]), (harness.controller.run.run_id, None))
        self.assertEqual((failed["run_id"], failed["phase"]), (second, "failed"))
        self.assertIn("exited with code 3", failed["failure"])
        self.assertEqual((done["run_id"], done["phase"], done["failure"]), (first, "done", None))
        lines = [json.loads(line) for line in self.get(harness, f"/runs/{first}").splitlines()]
        self.assertEqual(
            [line["event"] for line in lines],
            [
                *("window-opened", "host-joined", "host-joined", "world-forms", "receipt", "world-trains"),
                *("rank-exited", "rank-exited", "run-ended"),
            ],
        )
        receipt = lines[4]
        self.assertEqual([(host["host"], host["ranks"]) for host in receipt["hosts"]], [("h0", [0, 0]), ("h1", [1, 1])])
        self.assertEqual({lines[3]["receipt"], done["rounds"][0]["receipt"]}, {receipt["receipt"]})

    def test_summary_has_the_revised_cause(self) -> None:
        for restarts in (0, 1):
            harness = ClockedController(rounds(2, restarts=restarts), history=self.directory)
            peer, culprit = AgentDial(harness, "a"), AgentDial(harness, "b")
            harness.turn()
            peer.send(peer.talk.encode_error_report(0, TIMEOUT) + peer.talk.encode_exit(0, 1))
            harness.turn()
            culprit.send(culprit.talk.encode_error_report(1, BUG))
            harness.turn()
            summary = json.loads(self.get(harness, "/runs"))["runs"][0]
            self.assertIn("bad batch", summary["rounds"][0]["why"] if restarts else summary["failure"])

    def test_all_hosts_receive_same_membership_digest(self) -> None:
        harness = self.create_harness()
        names = set()
        for conn in self.form_world(harness):
            (formed,) = conn.messages()
            assert isinstance(formed, WorldFormed)
            names.add(json.loads(bytes.fromhex(formed.envelope_hex))["flodl_tw"]["receipt"])
        self.assertEqual(len(names), 1)
        self.line("the world forms", names.pop())

    def test_run_that_was_cut_off_is_marked_at_the_next_start(self) -> None:
        harness = self.create_harness()
        self.form_world(harness)
        run_id = harness.controller.run.run_id
        _, cut = json.loads(self.get(self.create_harness(), "/runs"))["runs"]
        self.assertEqual((cut["run_id"], cut["phase"], cut["ended_at"]), (run_id, "cut-off", None))
        self.assertEqual(cut["rounds"][0]["hosts"], 2)
        self.assertEqual(json.loads((self.directory / f"{run_id}.json").read_text())["phase"], "cut-off")

    def test_retention_keeps_recent_runs_and_skips_empty_windows(self) -> None:
        self.patch(run_archive, "MAX_RUNS", 4)
        harness = self.create_harness()
        for _ in range(run_archive.MAX_RUNS):
            last = self.run_one(harness)
        harness.clock.pump([601] * 3)
        runs = json.loads(self.get(harness, "/runs"))["runs"]
        self.assertEqual((len(runs), runs[1]["run_id"]), (run_archive.MAX_RUNS, last))
        # The open join window has no report.
        self.assertEqual(len(list(self.directory.iterdir())), 3 * run_archive.MAX_RUNS - 1)

    def test_size_limits_keep_final_event(self) -> None:
        for events, worlds, kept in (
            (0, 1 << 20, ["world-forms", "receipt", "run-ended"]),
            (0, 0, ["run-ended"]),
        ):
            with (
                self.subTest(worlds=worlds),
                mock.patch("flodl_tw.storage.run_archive.MAX_EVENT_BYTES", events),
                mock.patch("flodl_tw.storage.run_archive.MAX_WORLD_BYTES", worlds),
            ):
                harness = self.create_harness()
                lines = self.get(harness, f"/runs/{self.run_one(harness)}").splitlines()
                self.assertEqual([json.loads(line)["event"] for line in lines], kept)

    def test_full_disk_is_logged_once_and_run_continues(self) -> None:
        harness = self.create_harness()
        with mock.patch(
            "flodl_tw.storage.run_archive.write_atomically", side_effect=OSError(28, "No space left on device")
        ):
            self.run_one(harness)
        self.line("cannot be written (No space left on device)", level=LogLevel.error)
        second = self.run_one(harness)
        self.assertEqual(second, json.loads(self.get(harness, "/runs"))["runs"][1]["run_id"])

    def test_dropped_writes_do_not_mix_runs(self) -> None:
        harness = self.create_harness()
        first = self.run_one(harness)
        # Drop writes while the second run ends and the third starts.
        submit, full = FileIoExecutor.submit, True

        def dropping(
            disk: FileIoExecutor, path: object, work: Callable[[], Any], callback: Callable[[Any], object] | None
        ) -> None:
            if callback is not None or not full:
                submit(disk, path, work, callback)

        with mock.patch.object(
            FileIoExecutor, "submit", lambda disk, path, work, callback=None: dropping(disk, path, work, callback)
        ):
            second = self.run_one(harness)
            full = False
            third = self.run_one(harness)
        for run_id in (first, second, third):
            lines = [json.loads(line) for line in self.get(harness, f"/runs/{run_id}").splitlines()]
            self.assertEqual({line["run_id"] for line in lines}, {run_id})
        self.assertEqual(json.loads((self.directory / f"{second}.json").read_text())["phase"], "done")

    def test_run_without_summary_is_marked_cut_off(self) -> None:
        """A full disk leaves no summary, and a power failure may leave an empty one."""
        harness = self.create_harness()
        lost, emptied = self.run_one(harness), self.run_one(harness)
        (self.directory / f"{lost}.json").unlink()
        (self.directory / f"{emptied}.json").write_text("")
        harness = self.create_harness()
        phases = {run["run_id"]: run["phase"] for run in json.loads(self.get(harness, "/runs"))["runs"]}
        for run_id in (lost, emptied):
            self.assertEqual(phases[run_id], "cut-off")
            self.assertIn(b'"world-forms"', self.get(harness, f"/runs/{run_id}"))

    def test_draining_run_is_kept_until_predecessor_dies(self) -> None:
        self.patch(run_archive, "MAX_RUNS", 4)
        before = self.create_harness()
        self.form_world(before)
        run_id = before.controller.run.run_id
        harness = self.create_harness(drained_run=run_id)

        def get_phase() -> Any:
            runs = json.loads(self.get(harness, "/runs"))["runs"]
            return next(run["phase"] for run in runs if run["run_id"] == run_id)

        for _ in range(run_archive.MAX_RUNS + 1):
            self.run_one(harness)
        self.assertIsNone(get_phase())
        assert harness.server.past_runs is not None
        harness.server.past_runs.is_predecessor_alive = lambda: False
        self.assertEqual(get_phase(), "cut-off")

    def test_unrelated_files_are_ignored(self) -> None:
        for name, text in (("a.json", "{"), ("b.json", "[]"), ("c.json", '{"began_at":"?"}'), ("d", "")):
            (self.directory / name).write_text(text)
        self.assertEqual(len(json.loads(self.get(self.create_harness(), "/runs"))["runs"]), 1)

    def test_unknown_run_and_path_traversal_are_404(self) -> None:
        (self.directory.parent / "secret.jsonl").write_text("secret")
        for harness in (self.create_harness(), ClockedController()):
            for path in ("/runs/nobody", "/runs/..%2fsecret", "/runs/../secret"):
                self.assertIn(
                    b" 404 ", harness.http(f"GET {path} HTTP/1.1\r\nHost: x\r\n\r\n".encode()).splitlines()[0]
                )
        self.assertEqual(self.get(ClockedController(), "/runs"), b'{"runs":null}')
