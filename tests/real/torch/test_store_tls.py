"""``launch`` with the variables that make torch 2.16 encrypt its store."""

import unittest

from flodl_tw.agent.round.round_runner import STORE_TLS_PORT_OFFSET
from tests.real.torch.cases import ENVIRON, LONG, Newest, Oldest
from tests.support.ports import free_port
from tools.torch_env import IS_PYTHON_3_10

TLS_ENVIRON = ENVIRON | {"TORCH_TCPSTORE_TLS_PSK": "0123456789abcdef" * 4}


@unittest.skipIf(IS_PYTHON_3_10, "torch 2.16 needs Python 3.11")
class StoreTlsTests(Newest):
    def test_two_hosts_train_with_encryption_after_a_restart(self):
        port = free_port(STORE_TLS_PORT_OFFSET)
        options = ("--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{port}", "--max-restarts=1", "--no-python")
        program = self.program("store_tls.py", str(LONG), fresh=True)
        environ = TLS_ENVIRON | {"MASTER_PORT": str(port)}
        cold = self.command("launch", "--host=a", *options, *program, environ=environ)
        warm = self.command("launch", "--host=b", "--warm-restart", *options, *program, environ=environ)
        expected = [{"rank": rank, "round": 1, "sum": 3, "is_encrypted": True} for rank in (0, 1)]
        self.assertEqual(self.wait_for_reports(cold, warm), expected)

    def test_remedy_behind_a_wrapper_is_named_and_works(self):
        launch = ("launch", "--no-python", "env")
        job = self.command(*launch, *self.program("store_tls.py", "2"), environ=TLS_ENVIRON)
        self.assertEqual(job.wait(LONG), 1)
        self.assertRegex(job.err, r"(?s)MASTER_ADDR=rank0.*job failed.*FLODL_TW_MASTER_ADDR=rank0")
        environ = TLS_ENVIRON | {"FLODL_TW_MASTER_ADDR": "rank0", "MASTER_PORT": str(free_port())}
        job = self.command(*launch, *self.program("store_tls.py", str(LONG)), environ=environ)
        self.assertTrue(self.wait_for_reports(job)[0]["is_encrypted"])


class OlderTorchTests(Oldest):
    def test_ranks_keep_the_controllers_store(self):
        code = "import os; print(os.environ['TORCHELASTIC_USE_AGENT_STORE'])"
        job = self.command("launch", "--no-python", self.python, "-c", code, environ=TLS_ENVIRON)
        self.assertEqual((job.wait(LONG), job.out), (0, b"True\n"))
        self.assertTrue(job.lines(f"has no effect on torch {self.version}"))
