"""The health checks of the GPUs, on a fake clock."""

from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.agent.checks import health
from flodl_tw.agent.gpu.devices import (
    Device,
    DeviceSelection,
    Inventory,
    ToolError,
    select_by_index,
    select_cpu_devices,
    select_devices,
)
from flodl_tw.agent.gpu.smi_parsers import parse_nvidia
from flodl_tw.agent.gpu.visibility import distribute_devices
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.core.errors import TemporaryError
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
        broken = DeviceSelection((Device(0, "0", "H100", "GPU 0 needs a reset"),), "sm90")
        self.failureResultOf(checker.check_spare(broken), health.UnhealthyError)
        self.assertEqual(lines, [])
        self.assertEqual((self.successResultOf(checker.check_spare(choice)), lines), ("GPU 0 needs a reset", ["warn"]))

    def test_assigned_gpu_is_refused_only_if_it_cannot_work(self):
        for action, is_refused in (("Reset", True), ("Reboot", True), ("Drain and Reset", False), ("None", False)):
            rows = f"0, GPU-a, H100, 81559, 9.0, Disabled, None\n1, GPU-b, H100, 81559, 9.0, Disabled, {action}"
            inventory = Inventory("NVIDIA", tuple(parse_nvidia(rows)))
            both = select_devices(None, inventory, {})
            merged = DeviceSelection(distribute_devices(both.devices, 1), "sm90")
            for choice in (both, merged, select_devices("GPU-b", inventory, {}), select_by_index([1], inventory)):
                self.assertEqual(self.check_first_join(choice) is not None, is_refused, action)
            self.assertIsNone(self.check_first_join(select_devices("0", inventory, {})))
            self.assertEqual(both.devices[1].fault.endswith("--gpu-reset -i GPU-b"), action == "Reset")

    def check_first_join(self, choice):
        """Return the reason for a refusal. The check must not wait for another detection."""
        self.patch(health, "find_tool", lambda *args: None)
        self.patch(health, "defer_to_daemon_thread", lambda *args: Deferred())
        settings = AgentSettings(("head", 29500), "a", ("/bin/true",), detect_devices=lambda: choice)
        checker = health.HealthChecker(Clock(), settings, {}, None, lambda line, level: None)
        check = Deferred.fromCoroutine(checker.check_before_join(choice))
        return self.successResultOf(
            check.addCallbacks(lambda _: None, lambda failure: failure.check(health.UnhealthyError))
        )

    def test_restart_waits_for_a_slow_driver_only_if_a_gpu_is_suspect(self):
        for is_suspect in (False, True):
            clock, detection, choice = Clock(), Deferred(), DeviceSelection((Device(0, "0", "H100"),), "sm90")
            self.patch(health, "defer_to_daemon_thread", lambda *args, detection=detection: detection)
            settings = AgentSettings(("head", 29500), "a", ("/bin/true",), detect_devices=list)
            checker = health.HealthChecker(clock, settings, {}, None, lambda line, level: None)
            checker.collector = IdleCollector()
            checker.collector.suspects_gpus = lambda is_suspect=is_suspect: is_suspect
            check = Deferred.fromCoroutine(checker.check_between_rounds(choice))
            clock.advance(health.BRIEF_CHECK_SECS)
            if is_suspect:
                detection.callback(DeviceSelection((Device(0, "0", "H100", "GPU 0 needs a reset"),), "sm90"))
                self.failureResultOf(check, health.UnhealthyError)
            else:
                self.successResultOf(check)

    def test_failed_tool_is_ignored_only_by_a_host_that_keeps_its_gpus(self):
        self.patch(health, "defer_to_daemon_thread", lambda *args: fail(ToolError("no GPU is available")))
        choice = select_cpu_devices(1)
        for keeps_gpus in (True, False):
            settings = AgentSettings(("head", 29500), "a", ("/bin/true",), detect_devices=list, keeps_gpus=keeps_gpus)
            checker = health.HealthChecker(Clock(), settings, {}, None, lambda line, level: None)
            checker.collector = IdleCollector()
            check = Deferred.fromCoroutine(checker.check_between_rounds(choice))
            if keeps_gpus:
                self.successResultOf(check)
            else:
                self.failureResultOf(check, health.UnhealthyError)

    def test_spare_that_keeps_its_gpus_passes_although_the_tool_fails(self):
        self.patch(health, "defer_to_daemon_thread", lambda *args: fail(ToolError("no GPU is available")))
        settings = AgentSettings(("head", 29500), "a", ("/bin/true",), detect_devices=list, keeps_gpus=True)
        checker = health.HealthChecker(Clock(), settings, {}, None, lambda line, level: None)
        self.assertIsNone(self.successResultOf(checker.check_spare(select_cpu_devices(1))))

    def test_driver_without_devices_is_not_a_failure_of_the_tool(self):
        for text, is_tool_error in (("No devices were found", False), ("Failed to initialize NVML", True)):
            inventory = Inventory(None, (), (f"nvidia-smi failed: {text}",), has_failed=True)
            error = self.assertRaises(TemporaryError, select_devices, None, inventory, {})
            self.assertEqual(isinstance(error, ToolError), is_tool_error, text)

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
