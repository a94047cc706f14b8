"""Option values that torchrun accepts or ignores, beyond those of ``cases.py``. Runs only with DIFFERENTIAL_TESTS=1."""

import os
import shlex
import subprocess
import sys
import tempfile
import unittest
from contextlib import ExitStack
from pathlib import Path

from flodl_tw.config.launch_options import TORCHRUN_NAMES
from tests.real.differential.jobs import TIMEOUT_SECS, TORCHRUN
from tests.support.ports import free_port
from tools.torch_env import NEWEST, python_with

C10D = "--rdzv-backend=c10d --rdzv-endpoint=localhost:{port}"
C10D_KEYS = (
    "timeout=1,join_timeout=999999999,last_call_timeout=1,close_timeout=9,heartbeat_timeout=9,read_timeout=60,"
    "keep_alive_interval=5,keep_alive_max_attempt=3,store_type=tcp,is_host=t,unknown=x"
)
UNUSED = (
    "--monitor-interval=.05 --start-method=fork --event-log-handler=null --signals-to-handle=SIGTERM "
    "--exit_barrier_timeout=900.5"
)
EMPTY = "--rdzv-id= --rdzv-conf= --role= --log-dir= --local-ranks-filter= --log-line-prefix-template="
STATIC = "--nnodes=2 --master_addr=0.0.0.0 --master_port={port} --rdzv-conf=timeout=300,store_type=file"
JOBS = {
    "wildcard address": (f"{STATIC} --node_rank=0", f"{STATIC} --node_rank=1"),
    "c10d keys": (f"{C10D} --rdzv-conf={C10D_KEYS} --node-rank=5 --master-addr= --master-port=99999",),
    "empty values": (f"{C10D} {EMPTY} --node-rank=-1 --rdzv-conf=timeout=never",),
    "standalone": (
        "--standalone --nnodes=1:4 --rdzv-conf=last_call_timeout=1 --rdzv-backend=etcd --rdzv-endpoint=: --node-rank=7",
    ),
    "any port": ("--nnodes=1:2 --rdzv-backend=c10d --rdzv-endpoint=localhost:0 --rdzv-conf=last_call_timeout=1",),
    "file store": ("--rdzv-backend=c10d --rdzv-endpoint=./store --rdzv-conf=store_type=file",),
    "no endpoint": (f"--rdzv-id=7 --node-rank=1 --log-dir=/dev/null --shutdown-timeout=0 {UNUSED}",),
    "shared endpoint": (f"{C10D} --rdzv-id=a", f"{C10D} --rdzv-id=b"),
}
"""The command lines of the launchers that run together, with one rank each."""
RANK = """
import os, socket, sys, time
socket.create_connection((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])), 60).close()
print("rank", os.environ["RANK"], "of", os.environ["WORLD_SIZE"])
os.mkdir(f"started/{os.getpid()}")
for _ in range(1200):
    if len(os.listdir("started")) == int(sys.argv[1]):
        sys.exit()
    time.sleep(0.1)
sys.exit("the other launcher's rank did not start")
"""
LIST_FLAGS = "from torch.distributed.run import get_args_parser; print(*get_args_parser()._option_string_actions)"


class LineTests(unittest.TestCase):
    def setUp(self):
        if os.environ.get("DIFFERENTIAL_TESTS") != "1":
            self.skipTest("set DIFFERENTIAL_TESTS=1 to compare with torchrun")

    def run_launchers(self, command, lines):
        """Return the stdout of each launcher. All must succeed."""
        port, launchers, outputs = free_port(), [], []
        with tempfile.TemporaryDirectory() as directory, ExitStack() as cleanup:
            Path(directory, "rank.py").write_text(RANK)
            Path(directory, "started").mkdir()
            options = {"cwd": directory, "env": {"PATH": os.defpath, "HOME": directory, "TMPDIR": directory}}
            for line in lines:
                argv = [*command, *shlex.split(line.format(port=port)), "rank.py", str(len(lines))]
                launcher = subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, **options)
                launchers.append(cleanup.enter_context(launcher))
                cleanup.callback(launcher.terminate)
            for launcher in launchers:
                output, errors = launcher.communicate(timeout=TIMEOUT_SECS)
                self.assertEqual(launcher.returncode, 0, f"{launcher.args}\n{errors}")
                outputs.append(output)
        return outputs

    def test_launch_has_every_option_of_torchrun(self):
        flags = subprocess.check_output([python_with(NEWEST), "-c", LIST_FLAGS], text=True, timeout=TIMEOUT_SECS)
        names = {flag[2:].replace("_", "-") for flag in flags.split() if flag.startswith("--")}
        self.assertEqual(names - TORCHRUN_NAMES, {"help"})

    def test_lines_that_train_under_torchrun_train_under_launch(self):
        torchrun = [str(python_with(NEWEST)), "-c", TORCHRUN]
        launch = [str(Path(sys.executable).with_name("flodl-tw")), "launch"]
        for name, lines in JOBS.items():
            with self.subTest(name):
                self.assertEqual(self.run_launchers(torchrun, lines), self.run_launchers(launch, lines))
