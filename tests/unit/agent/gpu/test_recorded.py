"""The answers of nvidia-smi 580.178.04 for a healthy, idle H200, from the log of ``make gpu``. The UUID is invented."""

from unittest import TestCase
from unittest.mock import Mock, patch

from flodl_tw.agent.evidence import gpus
from flodl_tw.agent.gpu import status
from flodl_tw.agent.gpu.smi_parsers import parse_lost_gpus, parse_mig_instances, parse_nvidia
from tests.unit.agent.gpu.gpus import UUIDS

UUID = UUIDS[0]
INVENTORY = f"0, {UUID}, NVIDIA H200, 143771, 9.0, Disabled, None\n"
LIST = f"GPU 0: NVIDIA H200 (UUID: {UUID})\n"
HEALTH = f"0, {UUID}, 00000000:00:06.0, 0, Not Active, No, None\n"
LOAD = f"0, {UUID}, 0, 0, 143771, NVIDIA H200\n"


class RecordedTests(TestCase):
    def test_inventory(self):
        [gpu] = parse_nvidia(INVENTORY)
        self.assertEqual((gpu.index, gpu.uuid, gpu.label), (0, UUID, "NVIDIA H200 (141GB, sm_90)"))
        self.assertEqual(parse_lost_gpus(INVENTORY), [])
        self.assertFalse(any(parse_mig_instances(LIST).values()))

    def test_health(self):
        with patch.object(gpus, "run_tools", return_value=[(0, HEALTH), (0, "")]):
            states = gpus.Gpus({}).read(Mock(), lists_processes=True)
        self.assertEqual((states.faults, list(states.ecc_errors.values())), (set(), [0]))

    def test_load(self):
        with patch.object(status, "Tool", return_value=Mock(error=None, read_output=lambda deadline: LOAD)):
            [gpu] = status.query_load({})
        self.assertEqual(gpu, {"index": 0, "name": "NVIDIA H200", "percent": 0, "used_mib": 0, "total_mib": 143771})
