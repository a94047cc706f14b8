"""Tests for the agent's exit statuses and retry decisions."""

from __future__ import annotations

import unittest

from flodl_tw.agent.outcome import (
    ALL_CLEAN,
    Outcome,
    closed_silently,
    permanent,
    rank_failed,
    rejected,
    signal_name,
    stopped,
    transient,
)
from flodl_tw.core.wire.refusals import Refusal, RefusalCode

RETRIED = {
    "window-closed",
    "duplicate-host",
    "run-mismatch",
    "too-many-ranks",
    "duplicate-node-rank",
    "unhealthy",
    "other-job",
}
UNKNOWN_REASONS = (
    "",
    "join window closed",
    "window closed: late",
    "Window-Closed: late",
    "no-devices (none)",
    "no-such-code: x",
    "übervoll: x",
    ": no-devices",
)
OUTCOMES: tuple[tuple[str, Outcome, int, bool, bool], ...] = (
    # Description, outcome, exit status, retryable, whether the status is a rank's.
    ("all ranks exited with 0", ALL_CLEAN, 0, True, False),
    ("a rank exited with 3", rank_failed(4, 3), 3, True, True),
    ("a rank exited with 1", rank_failed(4, 1), 1, True, True),
    ("a rank exited with 2", rank_failed(4, 2), 2, True, True),
    ("a rank exited with 255", rank_failed(4, 255), 255, True, True),
    ("a rank was killed by SIGKILL", rank_failed(4, -9), 137, True, True),
    ("a rank was killed by SIGSEGV", rank_failed(4, -11), 139, True, True),
    ("the agent got SIGTERM", stopped(15), 143, False, False),
    ("the agent got SIGINT", stopped(2), 130, False, False),
    ("an Abort, or a link that ended", transient("x"), 1, True, False),
    ("bad settings", permanent("x"), 2, False, False),
    ("three silent closes with a token", closed_silently("a:1", has_token=True), 2, False, False),
    ("silent closes with a token file", closed_silently("a:1", has_token=True, awaits_token=True), 1, True, False),
    ("three silent closes without a token", closed_silently("a:1", has_token=False), 2, False, False),
)


class TestStatuses(unittest.TestCase):
    def test_status_and_retry_flag_per_outcome(self) -> None:
        for name, outcome, status, retry, is_rank_status in OUTCOMES:
            with self.subTest(name):
                self.assertEqual(
                    (outcome.status, outcome.retry, outcome.is_rank_status), (status, retry, is_rank_status)
                )

    def test_refusal_exits_1_if_retryable_else_2(self) -> None:
        for code in RefusalCode:
            with self.subTest(code.value):
                outcome = rejected(Refusal(code, "both sides: and a colon").reason)
                is_retryable = code.value in RETRIED
                self.assertEqual((outcome.status, outcome.retry), (1, True) if is_retryable else (2, False))
                if code is not RefusalCode.MALFORMED:
                    self.assertIn(f"{code.value}: both sides: and a colon", outcome.text)

    def test_controller_that_cannot_decode_the_hello_is_from_another_release(self) -> None:
        outcome = rejected("malformed: cannot decode the hello: join with flodl-tw or a supported version of fdl")
        self.assertEqual((outcome.status, outcome.retry), (2, False))
        self.assertIn("install the same release", outcome.text)

    def test_bare_refusal_code_is_recognized(self) -> None:
        self.assertEqual(rejected("no-devices").status, 2)
        self.assertEqual(rejected("window-closed").status, 1)

    def test_unknown_refusal_code_is_retryable(self) -> None:
        for reason in UNKNOWN_REASONS:
            with self.subTest(reason):
                outcome = rejected(reason)
                self.assertEqual((outcome.status, outcome.retry), (1, True))
                self.assertTrue(outcome.text.endswith(f": {reason}"), outcome.text)


class TestMessages(unittest.TestCase):
    def test_rank_failure_includes_code_or_signal(self) -> None:
        self.assertRegex(rank_failed(4, 3).text, "rank 4 .*code 3")
        self.assertRegex(rank_failed(4, -9).text, "rank 4 .*SIGKILL")
        self.assertRegex(rank_failed(4, -63).text, "rank 4 .*signal 63")
        self.assertIn("SIGTERM", stopped(15).text)

    def test_unnamed_signal_uses_number(self) -> None:
        self.assertEqual([signal_name(number) for number in (1, 15, 99)], ["SIGHUP", "SIGTERM", "signal 99"])

    def test_silent_close_includes_hint(self) -> None:
        for has_token, hint in ((True, "token is wrong"), (False, "--token-file")):
            for fragment in ("gpu-a:1", hint, "version mismatch"):
                self.assertIn(fragment, closed_silently("gpu-a:1", has_token=has_token).text)
