"""Runs the ``console`` blocks of a page, and compares their output with what the page shows."""

from __future__ import annotations

import re
import subprocess
import sysconfig

from tests.loopback.agents import BASE, COMMAND_TIMEOUT, AgentTestCase
from tests.support.console_blocks import read_blocks
from tests.support.leftovers import kill_processes_in, list_processes_in
from tests.support.ports import free_port
from tests.support.repository import ROOT


class GuideTestCase(AgentTestCase):
    def run_page(self, page: str, *, only_daemons: bool = False) -> None:
        directory, port = self.create_temp_dir(), free_port()
        self.addCleanup(kill_processes_in, directory)
        for name, program in re.findall(r"(?s) as `(\w+\.py)`:\n\n```python\n(.*?)```", (ROOT / page).read_text()):
            (directory / name).write_text(program)
        path = f"{sysconfig.get_path('scripts')}:{BASE['PATH']}"
        for block in read_blocks(page, port):
            if only_daemons and not block.has_daemon:
                continue
            if block.has_daemon:
                # An earlier block's daemon may still have the port and the PID file.
                self.wait_for_exits(list_processes_in(directory))
            result = subprocess.run(
                ["sh", "-ec", "\n".join(["exec 2>&1", *block.commands])],
                cwd=directory,
                env=BASE | {"PATH": path, "HOME": str(directory), "FLODL_HOST_NAME": "node-a"},
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                timeout=COMMAND_TIMEOUT,
            )
            self.assertEqual(result.returncode, 0, result.stdout)
            self.assertEqual(block.find_missing_lines(result.stdout), [], result.stdout)
        self.wait_for_exits(list_processes_in(directory))
