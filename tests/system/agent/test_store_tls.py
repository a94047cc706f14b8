"""Hosts that ``launch`` starts over ssh choose the store from the launcher's variables and their own torch."""

import sys

from tests.loopback.agents import BASE, AgentTestCase
from tests.support.fake_ssh import SSH

RANK = "import os; print('controller' if 'TORCHELASTIC_USE_AGENT_STORE' in os.environ else 'rank0')"


class HostfileTests(AgentTestCase):
    def list_stores(self, **environ):
        home = self.create_temp_dir()
        (home / "ssh").write_text(SSH)
        (home / "ssh").chmod(0o755)
        (home / "hosts").write_text("a\nb\n")
        (home / "torch").mkdir()
        (home / "torch" / "version.py").write_text("__version__ = '2.16.0'")
        environ |= {"HOME": str(home), "PATH": f"{home}:{BASE['PATH']}", "PYTHONPATH": str(home)}
        environ |= {"TORCH_TCPSTORE_TLS_PSK": "0f" * 32}
        program = (sys.executable, "-c", RANK)
        job = self.command("launch", f"--hostfile={home}/hosts", "--no-python", *program, environ=environ)
        self.assertEqual(job.wait(), 0, job.err)
        return [line.split()[-1] for line in job.out.decode().splitlines()]

    def test_every_host_uses_the_store_in_rank_0(self):
        self.assertEqual(self.list_stores(), ["rank0"] * 2)

    def test_explicit_store_wins(self):
        self.assertEqual(self.list_stores(FLODL_TW_MASTER_ADDR="controller"), ["controller"] * 2)
