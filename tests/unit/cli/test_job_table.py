"""Stalls, steps and long text in the table of ``jobs``."""

from flodl_tw.cli.jobs import format_jobs, summarize_jobs
from flodl_tw.cli.screen import count_columns
from flodl_tw.core.status.report import RoundReport
from flodl_tw.core.status.steps import Steps
from flodl_tw.core.status.timeline import Segment
from tests.unit.cli.stored_jobs import A, B, C, StoredJobTestCase

ERROR = "crash: Segmentation fault"
CRASH = ("rank 0 on node-a was killed by SIGSEGV", "/site-packages" * 12 + "/graphs.py:30 in capture", ERROR)
STALL = {"rounds": [RoundReport(0, 0, stall="no progress for 1 min")], "segments": [Segment("stalled", 0, 5)]}


class JobTableTests(StoredJobTestCase):
    def add_tuning(self, job_id, result, rate, **fields):
        command = f"flodl-tw launch sft.py --model {'模型' * 30} --dataset_name data --lr {rate}".split()
        self.add(job_id, result, script="sft.py", command=tuple(command), **fields)

    def format_table(self, columns):
        return list(format_jobs(list(summarize_jobs(self.directory, self.fail)), columns))

    def test_terminal_shows_the_result_and_the_error(self):
        self.add_tuning(A, "done", 1, steps=Steps(0, 0, 5000))
        self.add_tuning(B, "failed", 2, reason_lines=CRASH, error=ERROR)
        for columns in range(72, 300, 4):
            lines = self.format_table(columns)
            self.assertLessEqual(max(map(count_columns, lines)), columns)
            self.assertRegex(lines[1], f"failed .*{ERROR}")
            self.assertRegex(lines[2], "succeeded .*5,000")
        self.assertIn("sft.py --lr 2", self.format_table(100)[1])

    def test_report_of_an_earlier_release_loses_its_directories_first(self):
        self.add(A, "failed", reason_lines=CRASH)
        self.assertIn(ERROR, self.format_table(160)[1])

    def test_pipe_has_the_whole_cause_and_all_arguments(self):
        self.add_tuning(A, "failed", 1, reason_lines=CRASH, error=ERROR)
        self.assertIn("--dataset_name data --lr 1", self.cli("jobs")[1])
        self.assertIn("; ".join(CRASH), self.cli("jobs")[1])

    def test_stall_changes_the_table_but_not_the_released_keys(self):
        self.add(A, "running", **STALL)
        self.assertRegex(self.cli("jobs")[1], "stalled .*no progress for 1 min")
        (job,) = self.list_jobs()
        values = [job[key] for key in ("result", "display_result", "cause", "stall")]
        self.assertEqual(values, ["running", "running", None, "no progress for 1 min"])

    def test_stall_on_another_machine_has_its_age(self):
        self.add(A, "running", writer={"machine": "another"}, **STALL)
        self.assertRegex(self.cli("jobs")[1], "stalled .* ago")

    def test_past_stall_is_not_shown(self):
        self.add(A, "running", writer={"start_ticks": -1}, **STALL)
        self.add(B, "running", **STALL | {"segments": [Segment("progressing", 0, 5)]})
        self.add(C, "running", **STALL | {"rounds": [RoundReport(0, 0, 5, "failed", stall="no progress")]})
        self.assertEqual([job["stall"] for job in self.list_jobs()], [None] * 3)
