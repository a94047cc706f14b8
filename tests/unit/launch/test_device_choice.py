"""The devices that ``launch`` chooses from ROCm's masks, and on nodes with other accelerators."""

import unittest
from unittest.mock import patch

from flodl_tw.agent.console import Console
from flodl_tw.agent.gpu.devices import Gpu, Inventory
from flodl_tw.cli.main import build_parser
from flodl_tw.core.errors import SettingError, TemporaryError
from flodl_tw.launch.agent_settings import read_options
from flodl_tw.launch.arguments import split_arguments
from flodl_tw.launch.ranks import choose_devices

CUDA, HIP, ROCR = (f"{name}_VISIBLE_DEVICES" for name in ("CUDA", "HIP", "ROCR"))
INTEL, ASCEND = "ZE_AFFINITY_MASK", "ASCEND_RT_VISIBLE_DEVICES"
STEP = {
    **dict.fromkeys(("SLURM_STEP_ID", "SLURM_STEP_NUM_TASKS", "SLURM_STEP_NUM_NODES"), "1"),
    "SLURM_STEP_NODELIST": "node1",
    "SLURM_GPUS_ON_NODE": "4",
}


class DeviceChoiceTests(unittest.TestCase):
    def setUp(self):
        self.inventory = self.patch("launch.ranks.GpuProbe")().inventory
        self.inventory.return_value = Inventory(None, (), has_no_tool=True)
        self.torch = self.patch("launch.ranks.query_device_count", return_value=(0, "torch found none"))
        self.is_nvidia = self.patch("agent.gpu.visibility._is_nvidia_host", return_value=False)

    def patch(self, name, **arguments):
        patcher = patch(f"flodl_tw.{name}", **arguments)
        self.addCleanup(patcher.stop)
        return patcher.start()

    def choose(self, line, environ):
        own, _ = split_arguments([*line.split(), "train.py"])
        args = vars(build_parser("launch").parse_args(["launch", *own]))
        self.options, _ = read_options(
            {name.replace("_", "-"): value for name, value in args.items()}, environ, Console({})
        )
        self.warnings = []
        return [device.mask for device in choose_devices(self.options, self.warnings.append).devices]

    def test_virtual_ranks_stay_within_rocr_mask(self):
        for environ, masks in (
            ({ROCR: "6,7"}, ["6", "7"]),
            ({ROCR: "5,6,7", HIP: "2,0", CUDA: "0,1"}, ["7", "5"]),
            ({ROCR: "6,7", CUDA: "0,1", "GPU_DEVICE_ORDINAL": "0,1"}, ["6", "7"]),
            ({ROCR: "6,7", CUDA: "6,7"}, ["6", "7"]),
            ({ROCR: "GPU-a,GPU-b", HIP: "1,GPU-a"}, ["GPU-b", "GPU-a"]),
            ({HIP: "", CUDA: "3,3"}, ["3", "3"]),
        ):
            self.assertEqual(self.choose("--nproc-per-node 2 --virtual-local-rank", environ), masks, environ)
        self.inventory.assert_not_called()
        self.torch.assert_not_called()

    def test_virtual_ranks_cannot_exceed_rocr_mask(self):
        for environ in ({ROCR: "6"}, {ROCR: "6,7", HIP: "0,2"}, {ROCR: ""}):
            with self.assertRaisesRegex(SettingError, "exceeds the number of visible GPUs"):
                self.choose("--nproc-per-node 2 --virtual-local-rank", environ)

    def test_error_quotes_the_keyword_that_was_given(self):
        with self.assertRaisesRegex(SettingError, "^--nproc-per-node 'gpu': no GPU is available"):
            self.choose("--nproc-per-node gpu", {})

    def test_nvidia_host_ignores_rocr_mask(self):
        self.is_nvidia.return_value = True
        self.assertEqual(self.choose("--virtual-local-rank", {ROCR: "1,2,3", CUDA: "2"}), ["2"])

    def test_equal_masks_are_applied_once_without_a_tool(self):
        self.assertEqual(self.choose("--nproc-per-node gpu", {ROCR: "6,7", CUDA: "6,7"}), ["6", "7"])

    def test_masks_and_slurm_are_counted_without_torch(self):
        for line, environ, count in (
            ("--nproc-per-node auto", {INTEL: "4,5,6"}, 3),
            ("--nproc-per-node xpu", {INTEL: "4,5,6"}, 3),
            ("--nproc-per-node npu", {INTEL: "0", ASCEND: "2,3"}, 2),
            ("", STEP | {ASCEND: "2,3"}, 2),
            ("", STEP, 4),
        ):
            self.assertEqual((len(self.choose(line, environ)), self.warnings), (count, []), (line, environ))
        self.torch.assert_not_called()

    def test_torch_counts_without_other_evidence(self):
        self.torch.return_value = (5, "")
        for keyword, environ in (("auto", {}), ("gpu", {}), ("mlu", {INTEL: "0"}), ("xpu", {INTEL: "0.0,0.1"})):
            self.assertEqual(len(self.choose(f"--nproc-per-node {keyword}", environ)), 5)
            self.assertEqual(self.torch.call_args.args[0], keyword)

    def test_unavailable_type_is_refused(self):
        for keyword, reason in (("xpu", "torch found none"), ("2x", "not a device type"), ("gpu", "no GPU")):
            self.assertRaisesRegex(SettingError, reason, self.choose, f"--nproc-per-node {keyword}", {})

    def test_slurm_variables_do_not_hide_unusable_gpus(self):
        self.assertRaises(SettingError, self.choose, "", STEP | {INTEL: "0,1", CUDA: ""})
        self.inventory.return_value = Inventory(None, (), ("nvidia-smi failed",), has_failed=True)
        self.assertRaises(TemporaryError, self.choose, "", STEP | {INTEL: "0,1"})

    def test_lost_gpu_refuses_auto_unless_all_gpus_are_hidden(self):
        self.inventory.return_value = Inventory("NVIDIA", (Gpu(0, "GPU-a0", "H100", "sm90"),), lost=("1",))
        self.assertRaises(TemporaryError, self.choose, "--nproc-per-node auto", {})
        self.assertTrue(self.choose("--nproc-per-node auto", {CUDA: ""}))

    def test_tasks_divide_every_vendors_mask(self):
        tasks = {"SLURM_STEP_NUM_TASKS": "2", "SLURM_STEP_TASKS_PER_NODE": "2", "SLURM_LOCALID": "1"}
        self.choose("", STEP | tasks | dict.fromkeys((CUDA, ROCR, INTEL), "0,1,2,3"))
        self.assertEqual([self.options.environ[name] for name in (CUDA, ROCR, INTEL)], ["2,3", "0,1,2,3", "2,3"])

    def test_isolating_other_devices_gets_a_warning(self):
        self.choose("--nproc-per-node 2 --virtual-local-rank", {INTEL: "0,1"})
        self.assertRegex("".join(self.warnings), "only NVIDIA and AMD")
