"""The health checks of the GPUs, on a fake clock."""

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.agent.checks import health
from flodl_tw.agent.gpu import status
from flodl_tw.agent.gpu.devices import Device, DeviceSelection, select_cpu_devices
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.core.run.settings import RoundSettings
from tests.support.evidence import IdleCollector


class GpuCheckTests(SynchronousTestCase):
    def test_fault_of_an_assigned_gpu_is_sent_as_a_warning(self):
        self.patch(health, "find_tool", lambda *args: "nvidia-smi")
        settings = AgentSettings(("head", 29500), "a", ("/bin/true",))
        checker = health.HealthChecker(Clock(), settings, {}, None, lambda line, level: None)
        checker.collector = IdleCollector()
        checker.collector.find_bad_gpu = lambda job: succeed("GPU 0 has failed to remap faulty memory")
        self.successResultOf(checker.check_before_join(DeviceSelection((Device(0, "0", "H100"),), "sm90")))
        self.assertIn("remap", self.successResultOf(checker.gpu_warning.wait()))

    def test_spare_warns_of_a_bad_gpu_only_if_it_passes_its_check(self):
        self.patch(health, "find_tool", lambda *args: "nvidia-smi")
        lines, choice = [], DeviceSelection((Device(0, "0", "H100"),), "sm90")
        settings = AgentSettings(("head", 29500), "a", ("/bin/true",))
        checker = health.HealthChecker(Clock(), settings, {}, None, lambda line, level: lines.append(level))
        checker.collector = IdleCollector()
        checker.collector.find_bad_gpu = lambda job: succeed("GPU 0 needs a reset")
        checker._query_recovery = lambda selection: succeed("GPU 0 needs a reset")
        self.failureResultOf(checker.check_spare(choice), health.UnhealthyError)
        self.assertEqual(lines, [])
        checker._query_recovery = lambda selection: succeed(None)
        self.assertEqual((self.successResultOf(checker.check_spare(choice)), lines), ("GPU 0 needs a reset", ["warn"]))

    def test_assigned_gpu_is_refused_only_if_it_cannot_work(self):
        for action, is_refused in (("Reset", True), ("Reboot", True), ("Drain and Reset", False), ("None", False)):
            self.patch(status, "_query", lambda *args, action=action: [[["0", "GPU-0", action]]])
            self.assertEqual(status.find_recovery_action([Device(0, "0", "H100")], {}) is not None, is_refused, action)

    def test_hung_detection_is_only_a_warning(self):
        clock, lines, choice = Clock(), [], select_cpu_devices(1)
        self.patch(health, "defer_to_daemon_thread", lambda *args: Deferred())
        settings = AgentSettings(("head", 29500), "a", ("/bin/true",), detect_devices=lambda: choice)
        checker = health.HealthChecker(clock, settings, {}, None, lambda line, level: lines.append(level))
        checker.collector = IdleCollector()
        check = Deferred.fromCoroutine(checker.check_between_rounds(choice))
        clock.advance(RoundSettings().ready_secs / 2)
        self.successResultOf(check)
        self.assertEqual(lines, ["warn"])
