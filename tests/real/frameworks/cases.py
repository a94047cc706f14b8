"""The base classes of tests with real training frameworks. They run only with FRAMEWORK_TESTS=1."""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from pathlib import Path
from typing import Any

from flodl_tw.agent.warm.starter import POLL_SECS
from tests.loopback.agents import BASE, Command
from tests.loopback.forking import start_server
from tests.loopback.process import until
from tests.real.torch import cases
from tests.support.ports import free_port
from tools import framework_env

PROGRAMS = Path(__file__).parent / "programs"
ACCELERATE = str(framework_env.DIRECTORY / "bin/accelerate")
"""The real command's script. Run it with the test's Python, because an extended environment has no copy."""
# Without DS_ACCELERATOR, importing DeepSpeed prints a line, which start_server would take for the server's reply.
ENVIRON = cases.ENVIRON | {"HF_HUB_OFFLINE": "1", "DS_ACCELERATOR": "cpu"}
PRELOADED = ("transformers.trainer", "transformers.models.gpt2.modeling_gpt2", "torch.distributed.checkpoint")
EXTENDED_PRELOADED = ("deepspeed", "hydra", "torch._dynamo", "torch.distributed.run", "torch.utils.cpp_extension")


class FrameworkTestCase(cases.TorchTestCase):
    environment = framework_env.DIRECTORY

    def setUp(self) -> None:
        if os.environ.get("FRAMEWORK_TESTS") != "1":
            self.skipTest("set FRAMEWORK_TESTS=1 to test with real training frameworks")
        is_built = (self.environment / "complete").exists()
        self.assertTrue(is_built, "the frameworks are not installed; run `python -m tools.framework_env`")
        self.python = str(self.environment / "bin" / "python")

    @property
    def server(self) -> str:
        """A fork server that has imported the frameworks."""
        environ = {name: value for name, value in ENVIRON.items() if name != "PYTHONPATH"}
        return start_server(*PRELOADED, "lightning", python=self.python, **environ)

    def program(self, name: str | Path, *arguments: str, fresh: bool = False) -> tuple[str, ...]:
        return super().program(PROGRAMS / name, *arguments, fresh=fresh)

    def is_preloaded(self, command: Command, module: str) -> bool:
        """Return whether the job's fork server has imported ``module``, and is not importing anything else."""
        self.assertEqual((command.process.poll(), command.lines("not preloading")), (None, []), command.err)
        pids = re.findall(rf"ready \(PID ([0-9]+)\) with .*{module}", command.err)
        if not pids:
            return False
        before = Path(f"/proc/{pids[-1]}/stat").read_text()
        time.sleep(4 * POLL_SECS)
        return Path(f"/proc/{pids[-1]}/stat").read_text() == before


class ExtendedTestCase(FrameworkTestCase):
    """Tests with DeepSpeed, Hydra and the tools that build extensions."""

    environment = framework_env.EXTENDED_DIRECTORY

    def setUp(self) -> None:
        super().setUp()
        self.directory = self.create_temp_dir()
        path = f"{self.environment / 'bin'}:{BASE['PATH']}"
        self.environ = ENVIRON | {"HOME": str(self.directory), "PATH": path, "PYTHON_EXEC": self.python}

    @property
    def server(self) -> str:
        """A fork server that has imported DeepSpeed and Hydra."""
        environ = {name: value for name, value in ENVIRON.items() if name != "PYTHONPATH"}
        return start_server(*EXTENDED_PRELOADED, python=self.python, **environ)

    def launch(self, options: str, *program: str, **environ: str) -> Command:
        """Start ``flodl-tw launch``."""
        return self.command("launch", *options.split(), *program, environ=self.environ | environ)

    def restart_warm(self, preload: str, name: str, *arguments: str) -> list[Any]:
        """Let a job's crash happen once its fork server is ready, and return the reports of the next round."""
        hold = self.directory / "hold"
        options = f"--nproc-per-node 2 --max-restarts 1 --warm-restart --preload {preload}"
        job = self.launch(options, str(PROGRAMS / name), *arguments, HOLD_FILE=str(hold))
        until(lambda: hold.exists() or job.process.poll() is not None, "the fault", cases.LONG)
        until(lambda: self.is_preloaded(job, preload), "the fork server", cases.LONG)
        hold.unlink()
        return self.wait_for_reports(job)

    def run_original(self, name: str | Path, *arguments: str) -> list[Any]:
        """Run another launcher, and return the reports of its ranks."""
        command = self.program(name, *arguments)
        options = {"cwd": self.create_temp_dir(), "env": BASE | self.environ, "timeout": cases.LONG}
        lines = subprocess.check_output(command, text=True, **options).splitlines()
        reports = [json.loads(line) for line in lines if line.startswith("{")]
        return sorted(reports, key=lambda report: report["rank"])

    def run_torchrun(self, name: str, *arguments: str) -> list[Any]:
        """Run two ranks of a program under the real torchrun, and return their reports."""
        options = ("--nproc-per-node=2", "--master-addr=127.0.0.1", f"--master-port={free_port()}", "--no-python")
        return self.run_original("torchrun.py", *options, *self.program(name, *arguments))

    def read_last_lines(self, command: Command) -> str:
        """Wait for a job to fail, and return the launcher's final message."""
        self.assertEqual(command.wait(cases.LONG), 1, command.err)
        return command.cause
