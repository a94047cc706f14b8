"""The sentences about failures, and the summary that ends a job's output."""

from dataclasses import replace
from unittest import TestCase

from flodl_tw.core.diagnosis import failure_text
from flodl_tw.core.diagnosis.failure import FailureKind, Pause, PlaceBranch, PlaceDetail, RankPlace, RunFailure
from flodl_tw.core.error_path import ErrorPath
from flodl_tw.core.frames import Origin, StackFrame
from flodl_tw.core.run.state import RestartCause, RunState
from flodl_tw.core.status.report import Report, RoundReport
from flodl_tw.core.status.summary import format_summary
from flodl_tw.core.wire.rank_errors import RankError
from tests.support.frames import parse_path

EXIT = RunFailure(FailureKind.RANK_EXIT, "", "b", 1, 1)
CRASH = EXIT.with_error(RankError("ValueError", "bad batch", StackFrame.parse("train.py:7 in main: step()")))
CRASH_LINES = [
    "rank 1 on b raised an exception (exit code 1):",
    "  train.py:7 in main: step()",
    "  ValueError: bad batch",
]
PLACES = (RankPlace((0,), "train.py:37 in f"), RankPlace((1, 2), "", is_waiting=True, remark="unresponsive"))
HANG = RunFailure(FailureKind.HANG, "", "a", 0, locations=PLACES, pause=Pause(10, False, "is behind", "--hang-timeout"))


def summarize(result, final=None, *earlier, command="", **fields):
    state = RunState(b"", failure=final)
    for reason in earlier:
        state.record_round(RestartCause.FAILURE, reason, 0)
    report = Report(secs=27, result=result, **{"rounds": [RoundReport(len(earlier), 0)], **fields})
    return format_summary(report, state, command)


class FailureTextTests(TestCase):
    def test_headline_says_how_the_rank_ended(self):
        for code, text in ((3, "exited with code 3"), (-9, "was killed by SIGKILL"), (None, "raised an exception")):
            self.assertEqual(failure_text.format_cause(replace(EXIT, exit_code=code)), [f"rank 1 on b {text}"])

    def test_hang_has_a_line_for_each_place(self):
        expected = [
            "rank 0 on a hung: no progress for 10 s (--hang-timeout)",
            "  rank 0 is behind",
            "  rank 0 is at        train.py:37 in f",
            "  ranks 1-2 wait at   an unknown line, unresponsive",
        ]
        self.assertEqual(failure_text.format_cause(HANG), expected)

    def test_further_places_are_counted(self):
        lines = failure_text.format_cause(replace(HANG, locations=PLACES * 3))
        self.assertEqual(lines[-1], "  and 2 more ranks at other lines")

    def test_hang_does_not_repeat_the_places_of_its_stall(self):
        stall = replace(HANG, pause=Pause(5, evidence="is behind"))
        self.assertEqual(failure_text.format_stall(stall)[0], "rank 0 on a has stalled: no progress for 5 s")
        self.assertEqual(failure_text.format_update(HANG, stall), [failure_text.format_headline(HANG)])

    def test_revision_states_only_what_is_new(self):
        self.assertEqual(failure_text.format_revision(0, CRASH.with_notes("a note"), CRASH), [])
        shared = replace(CRASH, detail="all 8 ranks failed with the same error")
        self.assertEqual(
            failure_text.format_revision(0, shared, CRASH), [f"the root cause in round 0: {shared.detail}"]
        )

    def test_restart_omits_what_is_unknown(self):
        self.assertEqual(failure_text.format_restart(2, 1, 3), "restarting 2 ranks (restart 1 of 3)")
        self.assertEqual(failure_text.format_restart(None, 1, None), "restarting (restart 1)")


class SummaryTests(TestCase):
    def test_healthy_job_and_one_that_never_began_have_none(self):
        self.assertEqual(summarize("done"), [])
        self.assertEqual(summarize("failed", RunFailure(FailureKind.STOPPED, "stopped"), rounds=[]), [])

    def test_cause_is_last_and_appears_once(self):
        lines = summarize("failed", CRASH.with_history("first failure: ..."), "scaling up", CRASH, command="report")
        earlier = ["round 0: scaling up", "round 1: rank 1 on b raised an exception (exit code 1), as below"]
        self.assertEqual(lines, ["job failed after 27 s and 2 restarts. Details: report", *earlier, *CRASH_LINES])

    def test_only_the_same_failure_is_referred_to(self):
        def crash(**fields):
            return EXIT.with_error(replace(CRASH.raised, **fields))

        branch = PlaceBranch("rank 0", 1, (PlaceDetail("while handling", "OSError"),))
        start = "It failed. " * 12
        for first, last, is_repeat in (
            (CRASH, crash(path=ErrorPath(callers=parse_path("a.py:1 in f"))), False),
            (CRASH, crash(path=ErrorPath(handled=(Origin("OSError"),))), False),
            (HANG, replace(HANG, locations=(replace(PLACES[0], branches=(branch,)), PLACES[1])), False),
            (crash(message=f"{start}Bad loss"), crash(message=f"{start}Bad file"), False),
            (crash(message=f"Step 5. {start}"), crash(message=f"Step 6. {start}"), False),
            (crash(message=f"{start}Step 5"), crash(message=f"{start}Step 6"), True),
        ):
            self.assertEqual(summarize("failed", last, first)[1].endswith("as below"), is_repeat, last)

    def test_earlier_round_does_not_refer_to_the_fault_of_another_host(self):
        first, last = (replace(CRASH, kind=FailureKind.HOST_FAULT, detail=f"GPU 0 on {host} is lost") for host in "ab")
        self.assertEqual(summarize("failed", last, first)[1], "round 0: GPU 0 on a is lost:")
        self.assertEqual(summarize("failed", last, last)[1], "round 0: GPU 0 on b is lost, as below")

    def test_long_message_of_an_earlier_round_is_shortened_but_not_its_location(self):
        sentence = "SIGKILL often means a lack of host memory, but the kernel counted no OOM kill."
        error = replace(CRASH.raised, type="killed externally", message=f"{sentence} Try again.")
        _, _, location, message = summarize("done", None, EXIT.with_error(error))
        self.assertEqual((location, message), (CRASH_LINES[1], f"  killed externally: {sentence} …"))

    def test_stall_is_shown_only_if_the_job_was_stopped_in_its_round(self):
        rounds = [RoundReport(0, 0, stall="no progress")]
        self.assertIn("no progress", summarize("failed", replace(EXIT, exit_code=-15), rounds=rounds))
        self.assertNotIn("no progress", summarize("failed", CRASH, rounds=rounds))
        self.assertNotIn("no progress", summarize("interrupted", None, HANG, rounds=rounds))

    def test_interruption_replaces_the_reason_of_the_report(self):
        report = Report(result="interrupted", reason="received SIGINT")
        self.assertEqual(format_summary(report, RunState(b""), interruption="Ctrl-C")[1:], ["Ctrl-C"])

    def test_round_that_the_signal_ended_shows_its_stall_and_blames_no_host(self):
        departure = RunFailure(FailureKind.PREEMPTED, "its agent received SIGTERM", "b")
        rounds = [RoundReport(0, 0, result="failed"), RoundReport(1, 0, result="interrupted", stall="no progress")]
        lines = summarize("interrupted", None, EXIT, departure, rounds=rounds, reason="received SIGTERM")
        earlier = "earlier, in round 0: rank 1 on b exited with code 1"
        self.assertEqual(lines[1:], ["no progress", "received SIGTERM", earlier])

    def test_stop_precedes_the_crashes_of_earlier_rounds(self):
        earlier = [f"earlier, in round 0: {CRASH_LINES[0]}", *CRASH_LINES[1:]]
        for result, final, reason in (
            ("failed", RunFailure(FailureKind.ABORTED, "enough"), "aborted by the operator: enough"),
            ("failed", RunFailure(FailureKind.STOPPED, "the controller stopped"), "the controller stopped"),
            ("failed", RunFailure(FailureKind.PREEMPTED, "SIGTERM", "b"), "host 'b' is leaving: SIGTERM"),
            ("interrupted", None, "received SIGINT"),
        ):
            lines = summarize(result, final, CRASH, reason=reason, reason_lines=(reason,))
            self.assertEqual(lines[1:], [reason, *earlier])

    def test_interrupted_job_blames_no_rank(self):
        lines = summarize("interrupted", CRASH, reason="received SIGINT", command="x" * 80)
        self.assertEqual(lines, ["job interrupted after 27 s", f"  Details: {'x' * 80}", "received SIGINT"])
