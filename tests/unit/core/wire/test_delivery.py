"""The features that frames need, and the treatment of a host's frames."""

import unittest

from flodl_tw.core.wire import grace, kills, lost_stdout, notices, requests, resume, steps, stop_failures
from flodl_tw.core.wire.extensions import Delivery, Departing, get_delivery
from flodl_tw.core.wire.framing import FrameKind


class DeclarationTests(unittest.TestCase):
    def test_frames_that_decide_a_result_survive_an_outage(self):
        resent = {kind for kind in FrameKind if Delivery.RESENT in get_delivery(kind)}
        others = (FrameKind.JOIN, FrameKind.REPORT, FrameKind.READY, FrameKind.RANKS_SIGNALED)
        self.assertEqual(resent, {*others, Departing.KIND, resume.LeaseExpired.KIND, resume.Goodbye.KIND})

    def test_only_late_evidence_and_session_frames_count_after_an_abort(self):
        late = {kind for kind in FrameKind if Delivery.AFTER_ABORT in get_delivery(kind)}
        sessions = (resume.Goodbye.KIND, resume.Renew.KIND, resume.Numbered.KIND)
        evidence = (FrameKind.REPORT, requests.OutputChunk.KIND, kills.RanksKilled.KIND, stop_failures.StopFailed.KIND)
        for_report = (
            steps.StepReport.KIND,
            lost_stdout.StdoutLost.KIND,
            FrameKind.RANKS_SETTLED,
            FrameKind.SAVE_LOST,
        )
        self.assertEqual(
            late,
            {*evidence, *for_report, grace.StillStopping.KIND, notices.Notice.KIND, FrameKind.CLIENT_ANSWER, *sessions},
        )
