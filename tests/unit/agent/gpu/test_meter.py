"""The rate at which an agent runs nvidia-smi for the dashboard."""

from unittest import TestCase, mock

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock

from flodl_tw.agent.gpu.meter import GpuMeter


class GpuMeterTests(TestCase):
    def test_failing_or_stuck_tool_is_not_run_for_every_request(self):
        for run, expected in ((lambda *_: succeed([{}]), 20), (lambda *_: succeed([]), 4), (lambda *_: Deferred(), 1)):
            clock = Clock()
            meter = GpuMeter(clock, {})
            with mock.patch("flodl_tw.agent.gpu.meter.defer_to_daemon_thread", side_effect=run) as tool:
                for _ in range(20):
                    Deferred.fromCoroutine(meter.read())
                    clock.advance(5)
            self.assertEqual(tool.call_count, expected)
