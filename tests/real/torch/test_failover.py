"""Real DDP through a controller crash."""

from __future__ import annotations

from tests.loopback.process import LOOPBACK, until
from tests.real.torch.cases import ENVIRON, LONG, Newest
from tests.support.failover import ENVIRON as TOKEN_ENVIRON
from tests.support.failover import FailoverTestCase
from tests.support.ports import free_port
from tests.support.repository import ROOT

PROGRAM = ROOT / "benchmarks" / "programs" / "failover_train.py"


class FailoverTests(Newest, FailoverTestCase):
    def test_launched_ranks_survive_kill_9_and_create_a_group_afterwards(self) -> None:
        state, port = self.create_temp_dir(), free_port()
        options = ("--resume-timeout=10m", "--after-run=exit")
        controller = self.start_controller(state, port, *options).listening()
        environ = ENVIRON | TOKEN_ENVIRON | {"FLODL_TW_MASTER_ADDR": "rank0", "MASTER_PORT": str(free_port())}
        launch = ("launch", "--nnodes=2", f"--rdzv-endpoint={LOOPBACK}:{port}", "--no-python")
        program = self.program(PROGRAM, str(state / "stop"))
        nodes = [self.command(*launch, f"--host={name}", *program, environ=environ) for name in "ab"]
        until(lambda: all(b"started" in node.out for node in nodes), "the first step", LONG)
        self.kill(controller)
        controller = self.start_controller(state, port, *options)
        for node in nodes:
            node.wait_for_log("has resumed")
        (state / "stop").touch()
        first, second = self.wait_for_reports(*nodes)
        self.assertEqual(first["weights"], second["weights"])
        self.assertEqual([node.out.count(b"started") for node in nodes], [1, 1])
        self.assertEqual(controller.wait(), 0)
