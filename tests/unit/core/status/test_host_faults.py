"""``status``, the reports and the dashboard show each host fault once, and blame only its host."""

import json
from dataclasses import replace

from flodl_tw.core.json_fields import Fields
from flodl_tw.core.run.settings import HangSettings
from flodl_tw.core.status.report import Report
from flodl_tw.core.status.report_text import format_report
from flodl_tw.web.run_json import RunJson
from tests.support.displays import DisplayTestCase
from tests.support.examiner import CUDA, DOWN, FULL, RESET, ExaminerTestCase
from tests.support.restarts import BUG, rounds


class HostFaultTests(DisplayTestCase, ExaminerTestCase):
    def fetch(self):
        return json.loads(RunJson(self.harness.controller, self.harness.front).body())

    def list_statuses(self):
        return [member["status"] for member in self.fetch()["members"]]

    def assert_shown(self, *facts, times=1):
        for text in self.list_displays(self):
            # A report's reason repeats the headline of its last round.
            rounds = text[text.index("round 0: ") :] if "round 0: " in text else text
            self.assertEqual([rounds.count(fact) for fact in facts], [times] * len(facts), text)

    def stall(self, changes, **limits):
        self.form(replace(rounds(2, restarts=0), hangs=HangSettings(stall_secs=5, **limits)), "ab")
        self.wait(3, has_progress=True)
        self.changes.update(changes)
        self.wait(12)

    def test_fault_that_fails_the_run(self):
        self.form(rounds(2, restarts=0), "ab")
        self.changes.update(a=(FULL,), b=(RESET,))
        self.crash(CUDA)
        effect = "as a result, rank 0 on a raised an exception (exit code 1)"
        self.assert_shown("GPU 0 on b needs a reset", "/ckpt on a is full", "reset the GPU", effect)
        run = self.fetch()
        self.assertEqual(run["failure_cause"]["effect"], effect)
        self.assertEqual(
            [(*fault["hosts"], fault["source"]) for fault in run["host_faults"]], [("b", "gpu"), ("a", "disk")]
        )
        self.assertEqual(self.list_statuses(), ["stopped", "failed"])
        self.assertEqual([host for item in run["troubles"] for host in item["who"]], [])

    def test_fault_of_a_replaced_host(self):
        self.form(rounds(2, spare_ranks=1))
        self.changes["b"] = (RESET,)
        self.crash(CUDA)
        self.assert_shown("GPU 0 on b needs a reset", CUDA.message)
        self.assertIn("quarantined: b: its fault ended round 0", self.format_status(self))
        self.assert_shown("is a spare", times=0)
        self.assertEqual(self.list_statuses()[-1], "quarantined")
        self.assertNotIn("quarantined", self.fetch()["headline"])

    def test_fault_that_is_reported_after_the_restart(self):
        self.form(rounds(2, restarts=2), "ab")
        self.crash(CUDA)
        self.silent, self.changes["a"] = "ab", (FULL,)
        self.crash(BUG)
        self.silent = ""
        self.exchange()
        self.assert_shown("/ckpt on a is full")
        self.assertEqual([len(entry.late_faults) for entry in self.build_report(self).rounds], [0, 1, 0])

    def test_fault_is_shown_with_a_stall_until_progress_resumes(self):
        self.stall({"b": (DOWN,)})
        self.assert_shown("no progress for", "interface data0 on b went down")
        self.assertEqual((self.list_statuses(), len(self.fetch()["host_faults"])), (["stalled", "suspected"], 1))
        self.wait(2, has_progress=True)
        self.assert_shown("data0", times=0)
        self.assertEqual(self.fetch()["host_faults"], [])

    def test_shared_fault_and_weak_evidence_make_no_host_suspect(self):
        for changes, fact in (({"a": (DOWN,), "b": (DOWN,)}, "went down"), ({"b": (FULL,)}, "is full")):
            self.stall(changes)
            self.assert_shown(fact)
            self.assertEqual(self.list_statuses(), ["stalled"] * 2)

    def test_stall_that_becomes_a_failure_is_not_repeated(self):
        self.stall({"b": (DOWN,)}, timeout_secs=15)
        self.wait(10)
        self.assert_shown("interface data0 on b went down", "as a result, the job hung")
        self.assert_shown("has stalled", times=0)

    def test_unread_sources_are_reported_only_for_a_failed_round(self):
        self.stall({})
        self.assert_shown("not readable", times=0)
        self.crash(CUDA)
        stored = Report.from_json(Fields(json.loads(json.dumps(self.build_report(self).as_json()))))
        self.assertIn("  not readable: kernel log (2 hosts)", format_report(stored))
