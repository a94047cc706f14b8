"""The base class of tests on the simulated device. They run only with NCCL_TESTS=1."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

from tests.loopback.agents import Command
from tests.real.nccl import library
from tests.real.torch.cases import DEFAULT_VERSION, ENVIRON, TorchTestCase
from tools.torch_env import python_with


class NcclTestCase(TorchTestCase):
    version = DEFAULT_VERSION

    def setUp(self) -> None:
        if os.environ.get("NCCL_TESTS") != "1":
            self.skipTest("set NCCL_TESTS=1 to test on the simulated device")
        self.assertIsNotNone(python_with(self.version), f"torch {self.version} is not installed; run `make torch-env`")
        super().setUp()
        directory = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(directory.cleanup)
        self.device_dir = Path(directory.name)

    def program(self, name: str | Path, *arguments: str) -> tuple[str, ...]:
        return (self.python, str(library.PROGRAMS / name), *arguments)

    def run_world(self, *args: str, program: tuple[str, ...]) -> Command:
        environ = ENVIRON | library.get_environ(self.device_dir)
        return self.command("run", *args, "--", *program, environ=environ, fresh=True)
