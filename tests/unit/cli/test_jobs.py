"""Past jobs: the list, and what other commands say about a job that has ended."""

import json
import time
from dataclasses import replace
from unittest.mock import patch

from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionRefusedError as RefusedError
from twisted.internet.testing import MemoryReactorClock

from flodl_tw.cli.client import ControllerClient, RequestError
from flodl_tw.cli.discovery import ControllerFinder, JobEndedError, find_stored_result
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.status.report import KilledRanks, RoundReport, SharedStack, Stop
from flodl_tw.storage.job_dir import JobRecord
from tests.compat import DATA
from tests.compat.machine import OTHER_MACHINE, Machine, copy_fixture, imitate
from tests.unit.cli.stored_jobs import A, B, C, StoredJobTestCase


class JobListTests(StoredJobTestCase):
    def test_no_jobs(self):
        status, out, err = self.cli("jobs")
        self.assertEqual((status, out, self.list_jobs()), (0, "", []))
        self.assertIn("no job is recorded", err)

    def test_abort_that_an_earlier_release_stored_is_not_called_a_failure(self):
        self.add(A, "failed", reason="no longer needed", rounds=[RoundReport(0, 0, 5, "failed", kind="aborted")])
        self.assertEqual(self.list_jobs()[0]["result"], "failed")
        for command in ("jobs", "report", f"wait --job {A}"):
            text = self.cli(command)[1]
            self.assertIn("aborted", text)
            self.assertNotIn("failed", text)

    def test_job_that_was_killed_while_stopping_names_the_signal(self):
        self.add(A, "running", stop=Stop(4, 30, "SIGTERM"), writer={"start_ticks": -1})
        for command in ("jobs", "report"):
            self.assertIn("killed while it was stopping after SIGTERM", self.cli(command)[1])

    def test_stopping_job_on_another_machine_names_the_signal(self):
        self.add(A, "running", stop=Stop(4, 30, "SIGTERM"), writer={"machine": "another", "hostname": "far"})
        self.assertRegex(self.cli("jobs")[1], "stopping .* ago .*SIGTERM")

    def test_unfinished_save_is_part_of_the_cause(self):
        self.add(A, "interrupted", reason="a signal", rounds=[RoundReport(0, 0, 5, killed=KilledRanks((1,), 1, 3))])
        self.assertEqual(self.list_jobs()[0]["cause"], "a signal; rank 1 outlasted the grace period")

    def test_running_job_differs_from_a_killed_one(self):
        self.add(A, "running")
        self.add(B, "running", writer={"start_ticks": -1})
        self.add(C, "running", writer={"machine": "another"})
        remote, killed, running = jobs = self.list_jobs()
        self.assertEqual([job["result"] for job in jobs], ["unknown", "cut-off", "running"])
        self.assertEqual((remote["secs"], killed["secs"], running["cause"]), (5, 5, None))
        self.assertGreater(running["secs"], 900)

    def test_job_on_another_machine_shows_when_it_was_last_running(self):
        self.began_at = 10_000
        self.add(A, "running", writer={"machine": "another", "hostname": "far"})
        with patch("flodl_tw.cli.jobs.time", wraps=time) as clock:
            clock.time.return_value = self.began_at + 5 + 12
            self.assertRegex(self.cli("jobs")[1], "running 12 s ago +0 +last seen on far;")

    def test_only_a_reboot_of_its_own_machine_ends_a_job(self):
        self.add(A, "running", writer={"hostname": "a", "machine": "boot-1 pid:[1]", "time": 1000})
        rebooted = Machine("a", "boot-2 pid:[1]", now=1060, uptime=10)
        with imitate(rebooted):
            (job,) = self.list_jobs()
        self.assertEqual(job["result"], "cut-off")
        self.assertIn("rebooted; last recorded 1 min 0 s ago on a", job["cause"])
        for change in ({"hostname": "b"}, {"uptime": 61}, {"identity": "boot-1 pid:[2]"}, {"identity": None}):
            with imitate(replace(rebooted, **change)):
                self.assertEqual(self.list_jobs()[0]["result"], "unknown", change)

    def test_arguments_are_listed(self):
        command = ["flodl-tw", "launch", "train.py", "--lr", "0.1"]
        self.add(A, "done", script="train.py", command=command)
        self.assertIn("  train.py --lr 0.1  ", self.cli("jobs")[1])
        self.assertEqual(self.list_jobs()[0]["command"], command)

    def test_options_that_batch_chooses_do_not_tell_jobs_apart(self):
        for job_id, name in ((A, "7"), (B, "8")):
            options = ["--no-python", f"--rdzv-endpoint=node1:2000{name}", f"--rdzv-id={name}"]
            command = ["flodl-tw", "launch", *options, "--", "python", "train.py", "--lr", "0.1"]
            self.add(job_id, "done", aliases=(name, f"{name}.0"), script="train.py", command=command)
        self.assertEqual(self.cli("jobs")[1].count("  train.py --lr 0.1  "), 2)

    def test_cause_has_the_exception_without_its_frame(self):
        lines = ("rank 0 raised an exception", "a.py:1 in f", "  called from   b.py:2 in g", "ValueError: bad")
        self.add(A, "failed", reason="long", reason_lines=lines, rounds=[RoundReport(2, 0, stack=lines[1:2])])
        self.assertRegex(
            self.cli("jobs")[1], rf"\n{A} .* 5 s .* failed +2 +rank 0 raised an exception; ValueError: bad\n"
        )

    def test_stored_text_is_escaped(self):
        text = "x\x1b]0;title\x07\n\x9b\u202e" * 50
        self.add(A, text, script=text, reason=text)
        for line, count in (("jobs", 2), ("jobs --json", 1)):
            lines = self.cli(line)[1].splitlines()
            self.assertEqual([line.isprintable() for line in lines], [True] * count)

    def test_damaged_entries_are_skipped_with_a_warning(self):
        self.add(A, "done")
        self.add(B, "done").write_text("{")
        self.add(C, "done")
        record = self.directory.path / C / "job.json"
        record.write_text(json.dumps(json.loads(record.read_text()) | {"started_at": 1e300}))
        status, out, err = self.cli("jobs")
        self.assertEqual((status, [line[:12] for line in out.splitlines()[1:]]), (0, [A]))
        for job_id in (B, C):
            self.assertIn(f"ignoring {self.directory.path / job_id}", err)

    def test_job_without_history_is_listed(self):
        self.add(A, "done").unlink()
        (job,) = self.list_jobs()
        self.assertEqual((job["result"], job["secs"], job["restarts"]), ("unknown", None, None))
        self.assertIn("has no history", self.cli("jobs")[1])

    def test_jobs_of_earlier_releases(self):
        for release in ("39431cf", "c26de51e", "ee51c976"):
            copy_fixture(DATA / release / "jobs", self.directory.path)
        self.enterContext(imitate(OTHER_MACHINE))
        found = [(job["job_id"], job["script"], job["result"], job["restarts"]) for job in self.list_jobs()]
        job_ids = ("375768297232", "069bb7ee7149", "d9a588d22a85")
        self.assertEqual(found, [(job_id, "train.py", "done", 1) for job_id in job_ids])


class EndedJobTests(StoredJobTestCase):
    def find(self, **args):
        """Search for the controller, with every connection refused."""

        async def refuse(client, secs):
            error = RequestError("refused")
            error.cause = RefusedError()
            raise error

        self.patch(ControllerClient, "fetch_job_id", refuse)
        finder = ControllerFinder(MemoryReactorClock(), OptionReader(args, self.environ), None)
        return Deferred.fromCoroutine(finder.find())

    def test_wait_returns_the_stored_result(self):
        self.add(A, "done")
        self.add(B, "failed", reason="bad batch")
        self.add(C, "running", writer={"start_ticks": -1})
        for job_id, expected, text in ((A, 0, "succeeded"), (B, 1, "bad batch"), (C, 1, "killed")):
            status, out, _ = self.cli(f"wait --job {job_id}")
            self.assertEqual(status, expected)
            self.assertIn(text, out)

    def test_only_a_generated_id_has_a_stored_result(self):
        self.add(A, "done")
        self.add(B, "running", aliases=(A,))
        self.add(C, "done", aliases=())
        for args in ({}, {"job": "7"}, {"job": A}, {"job": B}, {"job": C, "address": "node-a"}):
            self.assertIsNone(find_stored_result(OptionReader(args, self.environ)), args)

    def test_error_has_the_latest_report_and_names_its_job(self):
        self.add(A, "failed")
        self.add(B, "running", writer={"start_ticks": -1})
        for args in ({}, {"job": "7"}, {"job": B}):
            error = self.failureResultOf(self.find(**args), JobEndedError).value
            self.assertEqual((error.status, error.report.result), (1, "cut-off"))
            self.assertRegex(str(error), f"has ended.* --job {B}")
            self.assertNotIn("29500", str(error))

    def test_unreachable_job_is_not_called_ended(self):
        self.add(A, "running", writer={"machine": "another"})
        self.successResultOf(self.find())
        self.add(B, "done")
        self.assertIn("only on loopback", str(self.failureResultOf(self.find(job="7"), RequestError).value))
        self.successResultOf(self.find(address="node-a"))

    def test_live_launcher_is_called_silent_without_the_default_port(self):
        self.add(A, "running")
        error = self.failureResultOf(self.find(), RequestError).value
        self.assertRegex(str(error), "still starting or does not respond.*Ctrl-Z.*fg or bg")
        self.assertNotIn("29500", str(error))
        self.assertEqual(error.status, 1)
        self.successResultOf(self.find(address="node-a"))

    def test_second_host_names_the_controller(self):
        self.add(A, "done")
        joined = JobRecord(B, ("8",), time.time(), "node-b", 29400, "node-a", ())
        self.directory.write_joined(joined)
        for args in ({}, {"job": "8"}):
            error = self.failureResultOf(self.find(**args), RequestError).value
            self.assertRegex(str(error), "if it was admitted .* as in flodl-tw status node-a:29400")
        self.directory.write_joined(replace(joined, local_address="localhost", port=29500))
        self.successResultOf(self.find())
        self.directory.write_joined(replace(joined, started_at=0))
        self.failureResultOf(self.find(), JobEndedError)

    def read_logs(self, rank):
        """Return the stderr of ``logs`` for job A."""
        with patch.multiple(
            "flodl_tw.cli.terminal",
            prepare_reactor=MemoryReactorClock,
            run_reactor=lambda reactor, main: self.successResultOf(main()),
        ):
            return self.cli(f"logs --job {A} --rank {rank}")[2]

    def test_logs_ends_with_the_cause_and_the_report_keeps_the_stacks(self):
        stacks = {"stack": ("a.py:1",), "stacks": [SharedStack((1,), 1, ("b.py:2",))], "omitted_stacks": 3}
        self.add(A, "failed", rounds=[RoundReport(0, 0, cause="bad batch", stack_rank=0, output_rank=0, **stacks)])
        self.assertEqual(self.read_logs(0).splitlines()[-1], "  bad batch")
        self.assertRegex(self.cli("report")[1], "(?s)a.py:1.*b.py:2.*3 other stacks")

    def test_logs_shows_no_other_rank(self):
        self.add(A, "done", rounds=[RoundReport(0, 0, output_rank=0, output=("loss 0.5",))])
        self.assertIn("loss 0.5", self.read_logs(0))
        text = self.read_logs(1)
        self.assertNotIn("loss 0.5", text)
        self.assertIn("the output of rank 1 is not in the report", text)

    def test_job_id_in_place_of_an_address(self):
        self.add(A, "done")
        self.assertIn(f"use --job {A}", str(self.failureResultOf(self.find(address=A), RequestError).value))
