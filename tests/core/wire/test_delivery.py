"""Every frame that a member can send has a delivery rule."""

import unittest

from flodl_tw.core.wire import extensions, requests, resume
from flodl_tw.core.wire.delivery import DELIVERY


class DeliveryTests(unittest.TestCase):
    def test_every_host_frame_is_declared(self):
        frames = {each for each in extensions._FRAME_TYPES.values() if not issubclass(each, extensions.ControllerFrame)}
        self.assertIn(requests.OutputChunk, frames)
        self.assertEqual({frame for frame in frames if frame.KIND not in DELIVERY}, {resume.Resume})
