"""Which agents check their GPUs, and what they detect."""

import unittest
from dataclasses import replace
from unittest.mock import Mock, patch

from flodl_tw.agent.gpu.devices import Gpu, Inventory, ToolError, select_by_index, select_cpu_devices
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.cli.start.devices import FlodlDevices
from flodl_tw.cli.start.host_plan import divide_host, plan_host
from flodl_tw.core.errors import TemporaryError

SETTINGS = AgentSettings(("head", 29500), "a", ("/bin/true",))
GPUS = Inventory("NVIDIA", tuple(Gpu(index, f"GPU-{index}", "H100", "sm90") for index in range(3)))
NO_TOOL = Inventory(None, (), has_no_tool=True)


def create_source(choice):
    return Mock(select=lambda log: choice, select_again=lambda: choice)


def create_probe(inventory):
    return Mock(inventory=lambda log: inventory)


class HostPlanTests(unittest.TestCase):
    def test_only_a_host_that_may_have_gpus_detects_them_again(self):
        for choice, persist, is_checked in (
            (select_by_index([0], GPUS), False, True),
            (select_by_index([0], NO_TOOL), False, False),
            (select_by_index([0], NO_TOOL), True, True),
            (select_cpu_devices(2), True, False),
        ):
            plan = plan_host(replace(SETTINGS, persist=persist), create_source(choice), self.fail)
            self.assertEqual(plan.settings.detect_devices is not None, is_checked, (choice, persist))

    def test_each_agent_detects_its_own_share(self):
        plans = divide_host(plan_host(SETTINGS, create_source(select_by_index([0, 1, 2], GPUS)), self.fail), 2)
        self.assertEqual([(plan.settings.host, len(plan.choice.devices)) for plan in plans], [("a-0", 2), ("a-1", 1)])
        self.assertEqual([plan.settings.detect_devices() for plan in plans], [plan.choice for plan in plans])


class FlodlDevicesTests(unittest.TestCase):
    def test_lost_gpu_is_refused_only_if_it_is_listed(self):
        probe = create_probe(replace(GPUS, gpus=GPUS.gpus[::2], lost=("1",)))
        self.assertRaisesRegex(TemporaryError, "lost GPU 1", FlodlDevices([1], {}, probe).select, self.fail)
        self.assertEqual(len(FlodlDevices([0, 2, 7], {}, probe).select(self.fail).devices), 3)

    def test_gpu_that_disappears_does_not_become_a_cpu_rank(self):
        source = FlodlDevices([0, 2], {}, create_probe(GPUS))
        source.select(self.fail)
        with patch("flodl_tw.cli.start.devices.GpuProbe", return_value=create_probe(replace(GPUS, gpus=GPUS.gpus[:2]))):
            self.assertRaisesRegex(TemporaryError, "GPU 2 is no longer available", source.select_again)

    def test_failed_detection_is_a_failure_of_the_tool_unless_it_finds_no_devices(self):
        source = FlodlDevices([0], {}, create_probe(GPUS))
        source.select(self.fail)
        for text, is_tool_error in (("No devices were found", False), ("Failed to initialize NVML", True)):
            probe = create_probe(Inventory(None, (), (text,), has_failed=True))
            with patch("flodl_tw.cli.start.devices.GpuProbe", return_value=probe):
                with self.assertRaises(TemporaryError) as caught:
                    source.select_again()
                self.assertEqual(isinstance(caught.exception, ToolError), is_tool_error, text)
