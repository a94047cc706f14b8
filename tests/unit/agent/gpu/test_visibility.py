"""Tests for per-rank GPU visibility."""

from __future__ import annotations

import unittest

from flodl_tw.agent.gpu.devices import Device, Gpu, Inventory, select_cpu_devices, select_devices
from flodl_tw.agent.gpu.visibility import GpuView, distribute_devices, rank_view, split
from flodl_tw.core.errors import SettingError
from tests.unit.agent.gpu.gpus import CUDA, EIGHT, H100, MIG_A, MIG_B, UUIDS


class ViewTests(unittest.TestCase):
    def views(self, view: GpuView, option: str | None = None, mask: str | None = None) -> list[tuple[str, int]]:
        devices = select_devices(option, EIGHT, {} if mask is None else {CUDA: mask}).devices
        return [rank_view(devices, index, view) for index in range(len(devices))]

    def test_all_view_preserves_device_order(self) -> None:
        self.assertEqual(self.views(GpuView.ALL), [("0,1,2,3,4,5,6,7", index) for index in range(8)])
        self.assertEqual(self.views(GpuView.ALL, "1,0", "6,4,5"), [("4,6", 0), ("4,6", 1)])
        names = f"{UUIDS[5]},{UUIDS[2]}"
        self.assertEqual(self.views(GpuView.ALL, None, names), [(names, 0), (names, 1)])

    def test_virtual_view_exposes_one_gpu_as_device_0(self) -> None:
        self.assertEqual(self.views(GpuView.VIRTUAL, "1,0", "4,5"), [("5", 0), ("4", 0)])

    def test_own_view_keeps_local_rank(self) -> None:
        self.assertEqual(self.views(GpuView.OWN, "1,0", "4,5"), [("5", 0), ("4", 1)])

    def test_cpu_ranks_see_no_gpu(self) -> None:
        devices = select_cpu_devices(2).devices
        for view, numbers in ((GpuView.ALL, [0, 1]), (GpuView.OWN, [0, 1]), (GpuView.VIRTUAL, [0, 0])):
            with self.subTest(view):
                views = [rank_view(devices, index, view) for index in range(2)]
                self.assertEqual(views, [("-1", number) for number in numbers])

    def test_mig_implies_virtual_view(self) -> None:
        mask = f"{MIG_A},{MIG_B}"
        for view in (GpuView.ALL, GpuView.VIRTUAL):
            self.assertEqual(self.views(view, None, mask), [(MIG_A, 0), (MIG_B, 0)])
        (note,) = select_devices(None, EIGHT, {CUDA: mask}).notes
        self.assertIn("--virtual-local-rank", note)

    def test_single_rank_gets_all_gpus(self) -> None:
        (device,) = distribute_devices(select_devices(None, EIGHT, {}).devices, 1)
        self.assertEqual(device, Device(0, "0,1,2,3,4,5,6,7", f"8 x {H100}"))
        for view in set(GpuView) - {GpuView.INHERITED}:
            self.assertEqual(rank_view((device,), 0, view), ("0,1,2,3,4,5,6,7", 0))

    def test_inherited_view_sets_no_mask(self) -> None:
        self.assertEqual(rank_view(select_devices(None, EIGHT, {}).devices, 3, GpuView.INHERITED), (None, 3))

    def test_gpus_are_distributed_among_ranks(self) -> None:
        devices = distribute_devices(select_devices(None, EIGHT, {CUDA: "5,6,7"}).devices, 2)
        self.assertEqual(devices, (Device(5, "5,6", f"2 x {H100}"), Device(7, "7", H100)))
        self.assertEqual([rank_view(devices, index, GpuView.ALL) for index in (0, 1)], [("5,6,7", 0), ("5,6,7", 1)])
        mixed = Inventory("NVIDIA", (*EIGHT.gpus[:2], Gpu(2, "", "NVIDIA T4 (16GB, sm_75)", "sm75")))
        self.assertEqual(distribute_devices(select_devices(None, mixed, {}).devices, 1)[0].label, f"{H100} and 2 more")

    def test_more_ranks_than_gpus_are_refused(self) -> None:
        for option, available in (("0,1", "2 GPUs"), ("0", "1 GPU")):
            with self.assertRaises(SettingError) as raised:
                distribute_devices(select_devices(option, EIGHT, {}).devices, 3)
            self.assertRegex(str(raised.exception), f"--nproc 3:.* {available};")

    def test_split_assigns_remainder_to_first_hosts(self) -> None:
        devices = select_devices(None, EIGHT, {}).devices
        numbers = [[device.number for device in part] for part in split(devices, 3)]
        self.assertEqual(numbers, [[0, 1, 2], [3, 4, 5], [6, 7]])
