"""The equivalents of ``accelerate launch`` and ``fabric run`` in docs/frameworks.md, beside the real commands."""

import json
import shlex
import subprocess
from pathlib import Path

from tests.loopback.agents import BASE
from tests.real.frameworks.cases import ENVIRON, FrameworkTestCase
from tests.real.torch.cases import LONG
from tests.support.full import full_only
from tests.support.ports import free_port

SLURM = {"SLURM_NTASKS": "1", "SLURM_PROCID": "0", "SLURM_NTASKS_PER_NODE": "1", "SLURM_JOB_NAME": "train"}
FABRIC = {"LT_CLI_USED": "1", "LT_DEVICES": "2", "LT_NUM_NODES": "1", "LT_ACCELERATOR": "cpu"}


class LauncherTests(FrameworkTestCase):
    def run_original(self, line, **environ):
        """Run a framework's own command, and return its output."""
        name, *arguments = line.split()
        command = self.program(Path(self.python).with_name(name), *arguments)
        return subprocess.check_output(command, env=BASE | ENVIRON | environ, text=True, timeout=LONG)

    def launch_original(self, line, **environ):
        # Both commands call torchrun, whose PYTHON_EXEC can start a forked rank.
        rank = self.create_temp_dir() / "rank"
        rank.write_text(f"#!/bin/sh\nexec {shlex.join(self.program('settings.py', line.split()[0]))}\n")
        rank.chmod(0o700)
        output = self.run_original(f"{line} {rank}", PYTHON_EXEC=str(rank), TMPDIR=str(rank.parent), **environ)
        return [json.loads(line) for line in sorted(output.splitlines()) if line.startswith("{")]

    def launch_ranks(self, framework, **environ):
        argv = ("--nproc-per-node", "2", "--no-python", *self.program("settings.py", framework))
        return self.wait_for_reports(self.command("launch", *argv, environ=ENVIRON | environ))

    def test_accelerate_launch(self):
        expected = [{"rank": rank, "size": 2, "settings": ["bf16", "EAGER"]} for rank in range(2)]
        line = f"accelerate launch --multi_gpu --num_processes 2 --main_process_port {free_port()}"
        line += " --mixed_precision bf16 --dynamo_backend eager"
        self.assertEqual(self.launch_original(line, ACCELERATE_USE_CPU="1"), expected)
        environ = {"ACCELERATE_MIXED_PRECISION": "bf16", "ACCELERATE_DYNAMO_BACKEND": "eager"}
        self.assertEqual(self.launch_ranks("accelerate", ACCELERATE_USE_CPU="1", **environ), expected)

    @full_only
    def test_accelerate_lists_the_variables_of_a_config_file(self):
        config = self.create_temp_dir() / "config.yaml"
        config.write_text("{distributed_type: FSDP, num_machines: 2, num_processes: 4, fsdp_config: {fsdp_version: 2}}")
        line = f"accelerate launch --config_file {config} --main_process_port {free_port()}"
        variables = self.run_original(f"{line} --num_machines 1 --num_processes 2 --no_python env").splitlines()
        self.assertLessEqual({"ACCELERATE_USE_FSDP=true", "FSDP_VERSION=2"}, set(variables))

    def test_fabric_run(self):
        expected = [{"rank": rank, "size": 2, "settings": ["bf16-mixed", "DDPStrategy"]} for rank in range(2)]
        line = "fabric run --accelerator cpu --devices 2 --strategy ddp --precision bf16-mixed"
        self.assertEqual(self.launch_original(f"{line} --main-port {free_port()}"), expected)
        environ = FABRIC | {"LT_STRATEGY": "ddp", "LT_PRECISION": "bf16-mixed"}
        self.assertEqual(self.launch_ranks("fabric", **environ), expected)

    def test_lightning_ignores_slurms_task_count(self):
        self.assertEqual([report["size"] for report in self.launch_ranks("fabric", **FABRIC, **SLURM)], [2, 2])

    @full_only
    def test_cpu_ranks_train_separately_without_the_variables(self):
        for framework in ("accelerate", "fabric"):
            self.assertEqual([report["size"] for report in self.launch_ranks(framework)], [1, 1], framework)
