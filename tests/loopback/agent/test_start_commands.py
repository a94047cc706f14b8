"""Every command that assigns a GPU applies the same checks."""

import json

from tests.loopback.agents import SH, AgentTestCase, encode_hex_json
from tests.loopback.process import LOOPBACK
from tests.support.gpu_driver import NEEDS_RESET, GpuDriver
from tests.support.ports import free_port

SSH = """#!/bin/sh
while [ "$1" != -- ]; do shift; done
exec env -i PATH="$PATH" PYTHONPATH="$PYTHONPATH" SSH_CONNECTION="127.0.0.1 1 127.0.0.1 22" sh -c "$3"
"""
TRAIN = (*SH, "echo trains")


class StartCommandTests(AgentTestCase):
    def setUp(self):
        super().setUp()
        self.home = self.create_temp_dir()
        self.driver = GpuDriver(self.home / "bin", count=2)
        (self.home / "bin/ssh").write_text(SSH)
        (self.home / "bin/ssh").chmod(0o755)
        self.environ = {"HOME": str(self.home), **self.driver.environ}

    def start_command(self, *argv):
        return self.command(*argv, environ=self.environ)

    def start_join(self):
        return self.join(
            self.start("--target-ranks", "1").port, "a", "--devices", "1", program=TRAIN, environ=self.environ
        )

    def start_fdl_agent(self, devices):
        controller = self.start("--target-ranks", "2")
        bootstrap = {"host": "a", "controller_host": LOOPBACK, "controller_port": controller.port}
        bootstrap |= {"local_devices": devices, "libtorch": ""}
        variables = {"FLODL_INTERNAL_AGENT_JSON": encode_hex_json(bootstrap)}
        return self.command(*TRAIN, environ=self.environ | variables, name="flodl-tw-agent")

    def start_hostfile(self):
        (self.home / "hosts").write_text("a\n")
        return self.start_command("launch", f"--hostfile={self.home}/hosts", "--devices=1", "--no-python", *TRAIN)

    def start_cluster(self, devices):
        workers = [{"host": "a", "local_devices": devices}]
        controller = {"host": LOOPBACK, "port": free_port(), "join": {"min_rank_start": 2}}
        cluster = {"controller": controller, "workers": workers}
        (self.home / "cluster.yml").write_text(json.dumps({"cluster": cluster}))
        return self.start_command("launch", f"--cluster={self.home}/cluster.yml", "--backend=cpu", "true")

    def assert_refused(self, command, reason):
        self.assertEqual((command.wait(), command.out), (1, b""), command.err)
        self.assertIn(reason, " ".join(command.err.split()))

    def test_every_command_refuses_a_gpu_that_needs_a_reset(self):
        self.driver.update(NEEDS_RESET, index=1)
        commands = {
            "join": self.start_join,
            "fdl with a list": lambda: self.start_fdl_agent([0, 1]),
            "fdl with all": lambda: self.start_fdl_agent(None),
            "run": lambda: self.start_command("run", "--devices=1", "--", *TRAIN),
            "run --hosts": lambda: self.start_command("run", "--hosts=2", "--", *TRAIN),
            "launch": lambda: self.start_command("launch", "--devices=1", "--no-python", *TRAIN),
            "--hostfile": self.start_hostfile,
            "--cluster with a list": lambda: self.start_cluster([0, 1]),
            "--cluster with all": lambda: self.start_cluster("all"),
        }
        for name, start in commands.items():
            with self.subTest(name):
                self.assert_refused(start(), "GPU 1 needs a reset")

    def test_broken_gpu_that_is_not_assigned_is_ignored(self):
        self.driver.update(NEEDS_RESET, index=1)
        for command in (
            self.start_command("run", "--devices=0", "--", *TRAIN),
            self.start_command("run", "--nproc=2", "--", *TRAIN),
            self.start_fdl_agent([0, 5]),
        ):
            self.assertEqual((command.wait(), b"trains" in command.out), (0, True), command.err)

    def test_agents_that_share_healthy_gpus_restart(self):
        program = (*SH, "[ $TORCHELASTIC_RESTART_COUNT = 1 ]")
        command = self.start_command("run", "--hosts=2", "--max-restarts=1", "--restart-backoff=0", "--", *program)
        self.assertEqual(command.wait(), 0, command.err)
        self.assertNotIn("GPUs have changed", command.err)
