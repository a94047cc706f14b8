"""Which ranks a declared hang kills."""

import math
from types import SimpleNamespace
from unittest import TestCase
from unittest.mock import Mock, call

from twisted.internet.task import Clock

from flodl_tw.agent.round.progress_reporter import HANG_GRACE_SECS, ProgressReporter
from flodl_tw.core.wire.extensions import HangDeclared, StallReported

ROUND, GRACE = 3, 30.0


class HangTests(TestCase):
    def stop_after(self, message):
        """Return the kills and the grace period of a host with ranks 4 and 5."""

        async def collect_nothing(rank, *, is_suspect):
            pass

        monitor, children = Mock(ranks=[4, 5]), SimpleNamespace(grace=GRACE)
        self.reporter = ProgressReporter(Clock(), Mock(), monitor, children, ROUND, Mock())
        self.reporter._collect_evidence = collect_nothing
        self.reporter.handle(message)
        self.reporter.stop()
        return monitor.kill.mock_calls, children.grace

    def test_only_the_suspect_is_killed(self):
        self.assertEqual(self.stop_after(HangDeclared(ROUND, 5)), ([call(5)], HANG_GRACE_SECS))

    def test_ranks_that_wait_for_another_hosts_suspect_are_not_killed(self):
        self.assertEqual(self.stop_after(HangDeclared(ROUND, 1)), ([], HANG_GRACE_SECS))

    def test_hang_of_an_earlier_round_changes_nothing(self):
        self.assertEqual(self.stop_after(HangDeclared(ROUND - 1, 5)), ([], GRACE))
        self.assertEqual(self.reporter.max_grace, math.inf)

    def test_stall_that_never_became_a_hang_changes_nothing(self):
        self.assertEqual(self.stop_after(StallReported(ROUND, "rank 5 has stalled")), ([], GRACE))
