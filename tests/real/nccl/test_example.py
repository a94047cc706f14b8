"""The command of "Check your cluster", on the simulated device, whose results are meaningless numbers."""

from __future__ import annotations

import re

from tests.real.nccl import cases, library
from tests.real.torch.cases import ENVIRON, LONG
from tests.support.console_blocks import Block
from tests.support.gpu_driver import GpuDriver
from tests.support.repository import ROOT

EXAMPLE = "examples/train.py"


class ExampleTests(cases.NcclTestCase):
    def test_cluster_check_prints_the_documented_lines(self):
        section = (ROOT / "docs/launch.md").read_text().partition("## Check your cluster")[2]
        line, shown = re.search(r"(?s)```text\n\$ flodl-tw (.*?[^\\])\n(.*?)```", section).groups()
        before, after = (part.split() for part in line.replace("\\\n", "").split(EXAMPLE))
        script = (str(library.PROGRAMS / "example.py"), str(ROOT / EXAMPLE))
        checkpoint = f"--checkpoint={self.device_dir}/checkpoint.pt"
        environ = ENVIRON | library.get_environ(self.device_dir, devices=2)
        environ |= {"PATH": GpuDriver(self.device_dir / "bin", 2).path, "PYTHON_EXEC": self.python}
        command = self.command(*before, *script, *after, checkpoint, environ=environ, fresh=True)
        self.assertEqual(command.wait(2 * LONG), 0, command.err)
        output = command.out.decode() + command.err
        lines = shown.replace("node-a", "...").replace("flodl-tw:", "...flodl-tw:").splitlines()
        self.assertEqual(Block([], lines).find_missing_lines(output), [], output)
