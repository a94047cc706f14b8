"""One node with a numeric ``--nproc-per-node``, and a stand-in for nvidia-smi."""

import os

from tests.loopback.agents import SH, AgentTestCase
from tests.support.gpu_driver import GpuDriver

NVIDIA_SMI = """#!/bin/sh
case "$*" in *compute-apps*) exit;; esac
if [ -e "$0.broken" ]; then action=Reset; else action=None; fi
echo query >> "$0.log"
echo "0, GPU-a, 00000000:9B:00.0, 0, Not Active, No, $action"
"""


class GpuFaultTests(AgentTestCase):
    def setUp(self):
        super().setUp()
        self.tool = self.create_temp_dir() / "nvidia-smi"
        self.tool.write_text(NVIDIA_SMI)
        self.tool.chmod(0o755)

    def launch(self, script):
        argv = ("--nproc-per-node=1", "--max-restarts=2", "--restart-backoff=0", "--no-python", *SH, script)
        return self.command("launch", *argv, environ={"PATH": f"{self.tool.parent}:{os.environ['PATH']}"})

    def test_broken_gpu_ends_the_job_without_using_its_restarts(self):
        # The agent asks once before it joins and once for the round's baseline. An earlier fault would count as old.
        self.tool.with_suffix(".log").touch()
        node = self.launch(
            f"until [ $(wc -l < {self.tool}.log) -ge 2 ]; do sleep 0.05; done; "
            f"echo runs; touch {self.tool}.broken; echo 'Error: CUDA error: launch failure' >&2; exit 1"
        )
        self.assertEqual((node.wait(), node.out.split()), (1, [b"runs"]), node.err)
        self.assertRegex(node.err, "GPU 0 .*needs a reset")

    def test_cpu_job_beside_a_broken_gpu_is_warned_once_and_restarts(self):
        self.tool.with_suffix(".broken").touch()
        node = self.launch(f"until [ -e {self.tool}.go ]; do sleep 0.05; done; [ $TORCHELASTIC_RESTART_COUNT = 2 ]")
        node.wait_for_log("bad GPU")
        self.tool.with_suffix(".go").touch()
        self.assertEqual((node.wait(), node.err.count("bad GPU")), (0, 1), node.err)

    def test_hung_tool_blocks_no_restart_and_does_not_outlive_the_agent(self):
        self.tool.write_text('#!/bin/sh\necho $$ >> "$0.pids"\nexec sleep 600\n')
        pids = self.tool.with_suffix(".pids")
        node = self.launch(f"until [ -s {pids} ]; do sleep 0.05; done; [ $TORCHELASTIC_RESTART_COUNT = 2 ]")
        self.assertEqual(node.wait(), 0, node.err)
        self.wait_for_exits(list(map(int, pids.read_text().split())))


class FailedToolTests(AgentTestCase):
    def test_run_restarts_but_launch_stops_and_both_quote_the_tool(self):
        for status, command, *options in (
            (0, "run", "--hosts=2", "--"),
            (1, "launch", "--nproc-per-node=gpu", "--no-python"),
        ):
            directory = self.create_temp_dir() / "driver"
            driver = GpuDriver(directory, 2)
            (directory / "broken").write_text("#!/bin/sh\necho Failed to initialize NVML; exit 255\n")
            (directory / "broken").chmod(0o755)
            script = (
                f"[ $TORCHELASTIC_RESTART_COUNT = 1 ] && exit; mv {directory}/broken {directory}/nvidia-smi; "
                "echo 'RuntimeError: CUDA error: device-side assert triggered' >&2; exit 1"
            )
            node = self.command(command, "--max-restarts=1", *options, *SH, script, environ={"PATH": driver.path})
            self.assertEqual(node.wait(), status, node.err)
            self.assertIn("Failed to initialize NVML", node.err)
