"""Which ranks a declared hang kills, and which get a hint about the store's address."""

import math
from types import SimpleNamespace
from unittest import TestCase
from unittest.mock import Mock, call

from twisted.internet.defer import succeed
from twisted.internet.task import Clock

from flodl_tw.agent.round.progress_reporter import HANG_GRACE_SECS, ProgressReporter
from flodl_tw.agent.workers.probe_link import StoreAddress
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.extensions import HangDeclared, LocateRanks, StallReported
from flodl_tw.core.wire.stacks import RankStack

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


class StoreHintTests(TestCase):
    def locate(self, rank, function):
        """Return the location that is sent for a rank in ``function``, after rank 4 has changed ``MASTER_PORT``."""
        link = Mock()
        monitor = Mock(ranks=[rank], has_unrecorded_wait=lambda rank: False)
        monitor.get_stack.return_value = succeed(RankStack(rank, "probe", (StackFrame(function, "train.py", 1),)))
        monitor.find_unreachable_stores.return_value = [(4, StoreAddress("head", 12355, is_from_environment=True))]
        reporter = ProgressReporter(Clock(), link, monitor, Mock(), ROUND, Mock())
        reporter.store = ("head", 29500)
        reporter.start(has_probe=False)
        reporter.handle(LocateRanks(ROUND, reads_recorder=False))
        return link.send_extension.call_args.args[0]

    def test_rank_that_is_connecting_to_a_replaced_store_gets_the_hint(self):
        location = self.locate(4, "_create_c10d_store")
        self.assertEqual(location.store_override, "MASTER_PORT=12355")
        self.assertIn("MASTER_PORT", location.store_hint)

    def test_rank_that_is_not_connecting_gets_no_hint(self):
        self.assertFalse(self.locate(4, "load_data").store_hint)

    def test_rank_that_kept_the_address_gets_no_hint(self):
        self.assertFalse(self.locate(5, "_create_c10d_store").store_hint)
