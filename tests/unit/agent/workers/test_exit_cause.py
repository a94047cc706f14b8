"""The hint about host memory for a process that died of SIGKILL."""

from unittest import TestCase

from flodl_tw.agent.workers.exit_cause import NO_OOM_HINT, OOM_HINT, describe_sigkill, explain_killed_worker
from flodl_tw.core.wire.rank_errors import RankError

KILLED = "DataLoader worker (pid 7) is killed by signal: Killed."
EXITED = "DataLoader worker (pid(s) 7) exited unexpectedly"


class SigkillTests(TestCase):
    def test_hint_depends_on_the_oom_counter(self):
        hints = [describe_sigkill(kills, shows_count=False) for kills in (None, 0, 2)]
        self.assertEqual(hints, [OOM_HINT, NO_OOM_HINT, OOM_HINT])
        self.assertIn("2 processes", describe_sigkill(2, shows_count=True))

    def test_only_a_loader_worker_that_died_of_sigkill_gets_the_hint(self):
        for message, stderr, has_hint in (
            (KILLED, "", True),
            (EXITED, KILLED, True),
            (EXITED, KILLED.replace("Killed", "Bus error"), False),
            ("boom", KILLED, False),
        ):
            error = explain_killed_worker(RankError("RuntimeError", message, ""), stderr.encode(), lambda: "hint")
            self.assertEqual(error.message, f"{message} (hint)" if has_hint else message)

    def test_loader_worker_that_died_of_an_unknown_cause_gets_a_weaker_hint(self):
        error = explain_killed_worker(RankError("RuntimeError", EXITED, ""), b"", lambda: "hint")
        self.assertIn("often run out of host memory", error.message)
