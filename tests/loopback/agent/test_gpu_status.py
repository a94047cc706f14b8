"""Hints and health from a stand-in for nvidia-smi."""

import os
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import TestCase, mock

from flodl_tw.agent.gpu.status import GpuUsage, query_usage
from flodl_tw.core.wire.rank_errors import RankError

USAGE = GpuUsage(
    [("0", "GPU-a"), ("1", "GPU-b")],
    [("7", "GPU-b", "9", "python"), ("8", "GPU-b", "[N/A]", "x"), ("9", "GPU-b", "500", "/env/python")],
)
OTHERS = "GPU 1 is in use by PID 9 (python, 500 MiB), PID 8 (x, [N/A] MiB)"


class GpuStatusTests(TestCase):
    def test_hints_follow_the_visibility_mask(self):
        for error, mask, hint in (
            ("CUDA out of memory. GPU 1 has", "0,1", OTHERS),
            ("CUDA out of memory. GPU 1 has", "1,0", ""),
            ("CUDA error: out of memory", "GPU-b", OTHERS),
            ("CUDA out of memory.", "MIG-c", ""),
            (
                "invalid device",
                "1",
                "the host runs 2 ranks and this one sees 1 GPU; lower --nproc-per-node (or --nproc)",
            ),
            ("invalid device", "0,1", "the host runs 2 ranks and this one sees 2 GPUs; select the GPU by LOCAL_RANK"),
        ):
            environ = {"CUDA_VISIBLE_DEVICES": mask, "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "2"}
            self.assertEqual(USAGE.explain(RankError("RuntimeError", error), environ, 7), hint)

    def test_hints_for_a_plain_process(self):
        for inherited in ({}, {"LOCAL_RANK": "-1", "LOCAL_WORLD_SIZE": ""}):
            environ = {"CUDA_VISIBLE_DEVICES": "1,0", **inherited}
            self.assertEqual(USAGE.explain(RankError("RuntimeError", "CUDA out of memory."), environ, 7), OTHERS)
            self.assertIn("index below 2", USAGE.explain(RankError("RuntimeError", "invalid device"), environ, 7))

    def query(self, *, is_gvisor):
        # No PID reaches 2**22.
        processes = f"echo {os.getpid()}, GPU-a, 9, python; echo {2**22}, GPU-a, 500, python"
        with TemporaryDirectory() as directory:
            tool = Path(directory, "nvidia-smi")
            tool.write_text(f'#!/bin/sh\ncase "$*" in *compute-apps*) {processes};; *) echo 0, GPU-a;; esac\n')
            tool.chmod(0o755)
            with mock.patch("flodl_tw.agent.gpu.status.is_gvisor", return_value=is_gvisor):
                return query_usage({"PATH": directory})

    def test_hint_under_gvisor_names_no_process_but_counts_the_gpus(self):
        usage = self.query(is_gvisor=True)
        self.assertEqual(usage.explain(RankError("RuntimeError", "CUDA out of memory."), {}, -1), "")
        self.assertIn("sees 1 GPU", usage.explain(RankError("RuntimeError", "invalid device"), {}, -1))

    def test_hint_omits_the_ranks_session_and_processes_of_another_namespace(self):
        usage = self.query(is_gvisor=False)
        error = RankError("RuntimeError", "CUDA out of memory.")
        self.assertEqual(usage.explain(error, {}, os.getsid(0)), "")
        self.assertEqual(usage.explain(error, {}, -1), f"GPU 0 is in use by PID {os.getpid()} (python, 9 MiB)")
