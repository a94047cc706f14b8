"""The features that frames need, and the treatment of a host's frames."""

import unittest
from dataclasses import replace

from flodl_tw.core.wire import kills, notices, requests, resume, steps, stop_failures
from flodl_tw.core.wire.extensions import Delivery, Departing, RankLocation, RoundEnded, adapt_frame, get_delivery
from flodl_tw.core.wire.features import Feature
from flodl_tw.core.wire.framing import FrameKind


class DeclarationTests(unittest.TestCase):
    def test_frame_is_omitted_for_a_peer_without_its_feature(self):
        frame = Departing("stopping")
        self.assertIsNone(adapt_frame(frame, {Feature.PROGRESS}))
        self.assertIs(adapt_frame(frame, {Feature.DEPARTURE}), frame)

    def test_field_is_reset_for_a_peer_without_its_feature(self):
        ended, location = RoundEnded(1, "why", 2, True), RankLocation(1, 2, "f", "a.py", 3, False, "a thread")
        self.assertEqual(adapt_frame(ended, {Feature.RELOAD}), ended)
        self.assertEqual(adapt_frame(ended, ()), replace(ended, reloads_code=False))
        self.assertEqual(adapt_frame(location, {Feature.PROGRESS}), replace(location, awaited=""))

    def test_frames_that_decide_a_result_survive_an_outage(self):
        resent = {kind for kind in FrameKind if Delivery.RESENT in get_delivery(kind)}
        others = (FrameKind.JOIN, FrameKind.REPORT, FrameKind.READY)
        self.assertEqual(resent, {*others, Departing.KIND, resume.LeaseExpired.KIND, resume.Goodbye.KIND})

    def test_only_late_evidence_and_session_frames_count_after_an_abort(self):
        late = {kind for kind in FrameKind if Delivery.AFTER_ABORT in get_delivery(kind)}
        sessions = (resume.Goodbye.KIND, resume.Renew.KIND, resume.Numbered.KIND)
        evidence = (FrameKind.REPORT, requests.OutputChunk.KIND, kills.RanksKilled.KIND, stop_failures.StopFailed.KIND)
        self.assertEqual(late, {*evidence, notices.Notice.KIND, steps.StepReport.KIND, *sessions})
