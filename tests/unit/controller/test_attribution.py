"""Blame and quarantine for errors that several ranks report, on an in-memory controller."""

import json
from dataclasses import replace

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.rank_set import RankSet
from flodl_tw.core.status.report import Report
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import BUG, TIMEOUT, Cluster

ERRORS = {
    "bug": BUG,
    "moved": replace(BUG, message="bad batch 12", frame=StackFrame.parse(f"/other/{BUG.line}")),
    "other": replace(BUG, frame=StackFrame.parse("train.py:9 in main")),
    "init": replace(BUG, frame=StackFrame.parse('train.py:3 in main: init_process_group("gloo", timeout=limit)')),
    "comma": replace(
        BUG, frame=StackFrame.parse('lr=0.1,bs=32/train.py:3 in main: init_process_group("gloo", timeout=limit)')
    ),
    "peer": TIMEOUT,
    "closed": replace(TIMEOUT, message="Connection closed by peer"),
    "logged": replace(BUG, type="logged ValueError"),
    "segfault": replace(BUG, type="crash", message="Segmentation fault"),
    "ecc": replace(BUG, type="CUDA error", message="uncorrectable ECC error encountered", frame=None),
    "mismatch": replace(BUG, type="C++ exception", message="gloo: op.preamble.length <= op.nbytes. 8 vs 4"),
    "elsewhere": replace(TIMEOUT, message="Connection closed by peer", frame=StackFrame.parse("train.py:9 in log")),
    "handled": replace(BUG, type="handled ValueError"),
    "terminate": replace(BUG, type="its last line", message="terminate called"),
    "exit": replace(BUG, type="SystemExit", message="1"),
    "warned": replace(
        BUG, type="its last line", message="WARNING: NaN", without_warning=("SystemExit", "1", BUG.frame)
    ),
    "printed": replace(BUG, type="its last line", message="training failed: Input/output error"),
    "disk": replace(BUG, type="CheckpointException on rank 1", failed_ranks=RankSet.from_ranks([1])),
    "disks": replace(BUG, type="CheckpointException on ranks 0-1", failed_ranks=RankSet.from_ranks([0, 1])),
    "subgroup": replace(BUG, type="CheckpointException"),
}
ALL = "all 2 ranks failed with the same error"
# The steps of one round, the start of its cause, and the host that is quarantined after two such rounds.
ROUNDS = (
    ("throw:a+throw:b:moved+crash:a", ALL, ""),
    ("throw:a+crash:a+throw:b", ALL, ""),
    ("throw:a:warned+crash:a+throw:b:exit", ALL, ""),
    ("throw:a:exit+crash:a+throw:b:warned", ALL, ""),
    ("throw:a:printed+crash:a+throw:b:warned", "rank 0 of host 'a' exited", "a"),
    ("throw:a+crash:a+throw:b:other", "rank 0 of host 'a' exited", "a"),
    ("throw:a:init+crash:a", "rank 0 of host 'a' exited", "a"),
    ("throw:a:ecc+crash:a:-6", "rank 0 of host 'a' exited", "a"),
    ("throw:a:disk+crash:a+throw:b:disk", "rank 1 of host 'b' raised", "b"),
    ("throw:b:disk+crash:b", "rank 1 of host 'b' exited", "b"),
    ("throw:a:disks+crash:a", "a distributed checkpoint failed", ""),
    ("throw:a:subgroup+crash:a", "a distributed checkpoint failed", ""),
    ("throw:a:closed+crash:a+throw:b:logged", "rank 1 on b logged", ""),
    ("throw:a:peer+crash:a+throw:b:logged", "rank 0 of host 'a' exited", ""),
    ("throw:a:comma+crash:a", "rank 0 of host 'a' exited", "a"),
    ("throw:a:peer+crash:a+throw:b:segfault", "rank 1 on b crashed", "b"),
    ("throw:a:mismatch+crash:a:-6", "the ranks issued mismatched collectives", ""),
    ("throw:a:closed+crash:a+throw:b:handled+crash:b:3", "rank 1 of host 'b' exited", "b"),
    ("throw:a:closed+crash:a+throw:b:terminate+crash:b:-6", "rank 1 of host 'b' exited", ""),
)


class ErrorCluster(Cluster):
    def throw(self, host, error="bug"):
        super().throw(host, ERRORS[error])

    @property
    def quarantined(self):
        return "".join(self.harness.controller.quarantine)


class AttributionTests(InMemoryTestCase):
    def test_causes_and_quarantine(self):
        for steps, cause, quarantined in ROUNDS:
            cluster = ErrorCluster("abs").play(f"{steps} {steps}")
            self.assertRegex(str(cluster.run.state.ended_rounds[-1].reason), f"^{cause}", steps)
            self.assertEqual(cluster.quarantined, quarantined, steps)

    def test_late_report_of_the_same_error_releases_the_host(self):
        cluster = ErrorCluster("abs").play("crash:a throw:a+crash:a+throw:b")
        self.assertEqual((cluster.quarantined, len(cluster.world)), ("", 2))
        self.line("did not cause the failure of round 1")

    def test_error_on_some_of_the_hosts_does_not_count(self):
        cluster = ErrorCluster("abcs", target=3).play("throw:a+crash:a+throw:b " * 2)
        self.assertIn("ranks on other hosts", str(cluster.run.state.ended_rounds[-1].reason))
        self.assertEqual(cluster.quarantined, "")

    def test_mismatch_gives_each_other_line_once(self):
        steps = "throw:a:mismatch+crash:a:-6+throw:b:elsewhere+throw:c:elsewhere"
        cause = ErrorCluster("abc", target=3).play(steps).run.state.ended_rounds[-1].reason
        self.assertEqual(cause.notes[1:], ("rank 1 was at train.py:9 in log",))

    def test_cause_starts_with_a_rank_that_left_too_early(self):
        cause = "rank 0 exited with code 0, and rank 1 on b lost a peer"
        for steps in ("finish:a throw:b:closed+crash:b", "throw:b:closed finish:a crash:b"):
            failure = ErrorCluster(restarts=0).play(f"{steps} wait:30").run.state.failure
            self.assertEqual((failure.headline, failure.notes), (cause, ()), steps)

    def test_report_names_an_early_exit_only_if_a_peer_needed_the_rank(self):
        for steps, ranks in (
            ("finish:a throw:b:closed+crash:b", (0,)),
            ("throw:b:closed finish:a crash:b", (0,)),
            ("finish:a throw:b:peer+crash:b", (0,)),
            ("finish:a throw:b+crash:b", ()),
        ):
            cluster = ErrorCluster(restarts=0)
            report = cluster.harness.controller.reporter.report
            cluster.play(f"{steps} wait:30")
            stored = json.loads(json.dumps(report.as_json()))
            entry = Report.from_json(Fields(stored)).rounds[0]
            self.assertEqual((entry.rank, entry.early_exit_ranks), (1, ranks), steps)

    def test_handled_exception_does_not_imply_exit_code_1(self):
        cluster = ErrorCluster(fatal_exit_codes=frozenset({1}))
        cluster.play("throw:a:closed+crash:a+throw:b:handled+crash:b:3")
        self.assertEqual((cluster.run.failure, cluster.run.state.ended_rounds[-1].reason.exit_code), (None, 3))

    def test_direct_evidence_replaces_a_logged_exception(self):
        cluster = ErrorCluster("abc", target=3, fatal_exit_codes=frozenset({1}))
        cluster.play("throw:a:closed+crash:a+throw:b:logged+crash:c:-9")
        self.assertEqual((cluster.run.failure, cluster.run.state.ended_rounds[-1].reason.host), (None, "c"))

    def test_report_just_after_the_exit_revises_the_failure(self):
        for restarts in (0, 1):
            run = ErrorCluster(restarts=restarts).play("throw:a").run
            first, second = run.round.members
            run.rank_exited(first, 0, 1)
            run.record_rank_error(second, 1, BUG)
            self.assertEqual((run.state.failure or run.round.first_failure).headline, ALL)

    def test_rank_that_raised_is_not_reported_as_hung(self):
        round_ = ErrorCluster().play("throw:b").run.round
        for rank, kind in ((None, FailureKind.RANK_ERROR), (1, FailureKind.RANK_ERROR), (0, FailureKind.HANG)):
            self.assertIs(round_.cause.explain(RunFailure(FailureKind.HANG, rank=rank)).kind, kind)


class MismatchTests(InMemoryTestCase):
    def test_only_the_first_lines_of_other_ranks_are_listed(self):
        cluster = Cluster("abcdef", 6)
        cluster.throw("a", ERRORS["mismatch"])
        for number, host in enumerate("bcdef"):
            cluster.throw(host, replace(TIMEOUT, frame=StackFrame.parse(f"train.py:{number} in step")))
        notes = cluster.play("crash:a").run.state.ended_rounds[0].reason.notes
        self.assertEqual(notes[1:], tuple(f"rank {rank} was at train.py:{rank - 1} in step" for rank in (1, 2, 3)))
