"""``logs`` at and after the end of a job."""

import json
from types import SimpleNamespace
from unittest.mock import Mock, patch

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.testing import MemoryReactorClock

from flodl_tw.cli.client import RequestError, UnreachableError
from flodl_tw.cli.job_end import POLL_SECS, STORE_SECS
from flodl_tw.cli.logs import print_logs
from flodl_tw.core.status.report import RoundReport, Stop
from tests.unit.cli.stored_jobs import A, B, StoredJobTestCase

RUN_ID = "0" * 16
ROUND = {"round": 0, "host": "a", "failed": False}
TAIL = {**ROUND, "rank": 0, "start": 0, "ends": [50, 60], "lines": ["loss 0.5", "accuracy 0.9"]}
PART = {**ROUND, "key": f"{RUN_ID}/0", "run_id": RUN_ID, "skipped_bytes": 0, "offset": 50, "lines": ["loss 0.5"]}


def store(report_path, *tails, is_final=True):
    report_path.with_suffix(".output").write_text(json.dumps({"format": 1, "is_final": is_final, "tails": tails}))


class EndedJobTests(StoredJobTestCase):
    def add_job(self, last_round=0):
        return self.add(A, "done", rounds=[RoundReport(last_round, 0, output_rank=0, output=("from the report",))])

    def logs(self, rank=0):
        with patch.multiple(
            "flodl_tw.cli.terminal",
            prepare_reactor=MemoryReactorClock,
            run_reactor=lambda reactor, main: self.successResultOf(main()),
        ):
            status, out, err = self.cli(f"logs --job {A} --rank {rank}")
        self.assertEqual(status, 1)
        self.assertIn("succeeded", err)
        return out, err

    def test_lines_are_printed_once_and_escaped(self):
        store(self.add_job(), TAIL | {"lines": ["loss", "\x1b[2J"]})
        out, err = self.logs()
        self.assertEqual(out, "loss\n\\x1b[2J\n")
        self.assertNotIn("from the report", err)

    def test_another_rank_gets_the_list_of_kept_ranks(self):
        store(self.add_job(), TAIL, TAIL | {"rank": 5})
        out, err = self.logs(rank=1)
        self.assertEqual(out, "")
        self.assertRegex(err, "kept the last output of ranks 0, ?5, not of rank 1")

    def test_rank_that_did_not_exist_is_not_said_to_be_unkept(self):
        store(self.add(A, "done", rounds=[RoundReport(0, 0)], world_size=2), TAIL, TAIL | {"rank": 5})
        _, err = self.logs(rank=2)
        self.assertRegex(err, "rank 2 does not exist.* 0 to 1")
        self.assertNotIn("kept", err)
        # An earlier, larger world had this rank.
        self.assertIn("loss", self.logs(rank=5)[0])

    def test_report_keeps_the_lines_of_a_round_that_was_not_stored(self):
        store(self.add_job(last_round=1), TAIL)
        self.assertIn("from the report", self.logs()[1])

    def test_damaged_file_leaves_the_report(self):
        store(self.add_job(), TAIL | {"ends": [1]})
        self.assertRegex(self.logs()[1], r"(?s)\.output is unusable.*from the report")


class FollowTests(StoredJobTestCase):
    def follow(self, *, job_id=A, ended=False, error=UnreachableError):
        """Read one response, and then lose the controller."""
        self.clock = MemoryReactorClock()
        self.lines = []
        self.notes = []
        responses = [succeed((200, json.dumps({"rounds": [PART], "ended": ended}).encode()))]
        request = Mock(side_effect=lambda *args: responses.pop() if responses else fail(error("gone")))
        client = SimpleNamespace(clock=self.clock, job_id=job_id, request=request)
        options = {"warn": self.notes.append, "rank": 0, "follow": True, "directory": self.directory}
        following = Deferred.fromCoroutine(print_logs(client, self.lines.append, **options))
        self.clock.advance(1)
        return following

    def test_unseen_lines_and_the_result_are_printed(self):
        for result, name in (("done", "succeeded"), ("failed", "failed"), ("interrupted", "interrupted")):
            store(self.add(A, result), TAIL)
            for options in ({}, {"ended": True}, {"error": RequestError}):
                self.assertEqual(self.successResultOf(self.follow(**options)), 0)
                self.assertEqual(self.lines, TAIL["lines"])
                self.assertEqual(self.notes, ["rank 0 on a, round 0:", f"job {A}: {name} after 5.0 s"])
            self.directory.remove(A)

    def test_it_waits_for_the_last_write(self):
        path = self.add(A, "done")
        store(path, is_final=False)
        following = self.follow()
        store(path, TAIL)
        self.clock.advance(POLL_SECS)
        self.assertEqual((self.successResultOf(following), self.lines), (0, TAIL["lines"]))

    def test_it_waits_for_the_save_after_an_abort(self):
        path = self.add(A, "failed", stop=Stop(at=5, grace=30))
        following = self.follow(ended=True)
        self.clock.pump([STORE_SECS, 20])
        store(path, TAIL)
        self.clock.advance(POLL_SECS)
        self.assertEqual((self.successResultOf(following), self.lines), (0, TAIL["lines"]))

    def test_job_without_tails_still_has_a_result(self):
        self.add(A, "done")
        following = self.follow()
        self.clock.advance(STORE_SECS)
        self.assertEqual(self.successResultOf(following), 0)
        self.assertIn("may be missing", self.notes[-2])

    def test_running_or_killed_job_fails_even_if_a_later_one_has_succeeded(self):
        for writer in ({}, {"start_ticks": -1}, {"machine": "other"}):
            self.add(A, "running", writer=writer)
            store(self.add(B, "done"), TAIL)
            following = self.follow()
            self.clock.advance(STORE_SECS)
            self.failureResultOf(following, UnreachableError)
            self.directory.remove(A)
            self.directory.remove(B)

    def test_it_fails_at_once_without_the_jobs_directory(self):
        for job_id in (A, None):
            self.failureResultOf(self.follow(job_id=job_id), UnreachableError)
