"""Compares the number of ranks that ``launch`` and torchrun start on five GPUs. Needs DIFFERENTIAL_TESTS=1 and gcc."""

import json
import os
import subprocess
import tempfile
import unittest
from pathlib import Path

from flodl_tw.agent.console import Console
from flodl_tw.cli.main import build_parser
from flodl_tw.core.errors import SettingError
from flodl_tw.launch.agent_settings import read_options
from flodl_tw.launch.ranks import choose_devices
from tests.support.gpu_driver import GpuDriver
from tools.torch_env import NEWEST, OLDEST, python_with

GPUS = 5
MASKS = (
    *(None, "", "-1", "NoDevFiles", "0", "4,2", " 0, 1", "3,2,", "0,-1,1", "0,0"),
    *("0,1,2,3,4,5,6,7", "3,4,5,6", "1,9,2", "5", "1gpu2,2ampere", "0 1", "0,x,1", "+1,02", "all"),
    *("GPU-a1,GPU-a3", "GPU-a1,GPU-ff,GPU-a3", "GPU-a1,GPU-a", "GPU-ff"),
)
COUNT = """
import json, os, sys
from torch.distributed.run import determine_local_world_size

def count(keyword, mask):
    os.environ.pop("CUDA_VISIBLE_DEVICES", None)
    os.environ.update({} if mask is None else {"CUDA_VISIBLE_DEVICES": mask})
    try:
        return determine_local_world_size(keyword)
    except ValueError:
        return 0

print(json.dumps([count(*case) for case in json.loads(sys.argv[1])]))
"""


class RankCountTests(unittest.TestCase):
    version = NEWEST

    def setUp(self):
        if os.environ.get("DIFFERENTIAL_TESTS") != "1":
            self.skipTest("set DIFFERENTIAL_TESTS=1 to compare with torchrun")
        self.python = python_with(self.version)
        self.assertIsNotNone(self.python, f"torch {self.version} is not installed; run `make torch-env`")
        directory = tempfile.TemporaryDirectory(prefix="differential-")
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)
        self.driver = GpuDriver(self.directory / "bin", GPUS)
        for index in range(GPUS):
            self.driver.update({"uuid": f"GPU-a{index}000000-1111-2222-3333-444444444444"}, index)

    def count_torchrun_ranks(self, cases):
        library, source = self.directory / "libnvidia-ml.so.1", Path(__file__).with_name("nvml.c")
        subprocess.run(["gcc", "-std=gnu23", "-shared", "-fPIC", "-o", library, source], check=True)
        environ = {"LD_LIBRARY_PATH": str(self.directory), "PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
        return json.loads(subprocess.check_output([self.python, "-c", COUNT, json.dumps(cases)], env=environ))

    def count_launch_ranks(self, keyword, mask):
        environ = {"PATH": self.driver.path} | ({} if mask is None else {"CUDA_VISIBLE_DEVICES": mask})
        arguments = vars(build_parser("launch").parse_args(["launch", f"--nproc-per-node={keyword}", "train.py"]))
        options, _ = read_options(
            {name.replace("_", "-"): value for name, value in arguments.items()}, environ, Console({})
        )
        try:
            return len(choose_devices(options, lambda line: None).devices)
        except SettingError:
            return 0

    def test_gpu_and_auto_start_as_many_ranks_as_torchrun(self):
        cases = [(keyword, mask) for keyword in ("gpu", "auto") for mask in MASKS]
        expected = dict(zip(cases, self.count_torchrun_ranks(cases), strict=True))
        self.assertEqual(expected["gpu", None], GPUS)
        actual = {case: self.count_launch_ranks(*case) for case in cases}
        self.assertEqual({case: (count, actual[case]) for case, count in expected.items() if count != actual[case]}, {})


class OldestRankCountTests(RankCountTests):
    version = OLDEST
