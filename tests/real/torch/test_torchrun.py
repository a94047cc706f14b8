"""Real torchrun agents that use the ``flodl`` rendezvous backend."""

from __future__ import annotations

import contextlib
import importlib.metadata
import re
import signal
from pathlib import Path
from typing import Any

import flodl_tw
from tests.loopback.agents import Command, children_of
from tests.loopback.process import LOOPBACK, read_all, until
from tests.real.torch.cases import ENVIRON, LONG, Newest, Oldest
from tests.real.torch.world_reports import expected_reports
from tests.unit.core.store.queries import HELLO, Opcode, q
from tools.torch_env import get_directory

TOKEN = "0123456789abcdef" * 2
SILENT = (b"", b"\0", b"\0\xce\xf7", HELLO[:5], HELLO)
"""Incomplete preambles, after which the connection stays open."""
NOISE = (
    *(
        b"\0" * 64,
        b"\xff" * 64,
        b"SSH-2.0-scan\r\n",
        b"GET /nothing HTTP/1.0\r\n\r\n",
        b"\xe3\x17\x0d\xf1" + b"\0" * 60,
    ),
    *(HELLO[:4] + b"noise", HELLO + b"\xff", HELLO + b"\1" + b"\xff" * 8, HELLO + q(Opcode.SET, b"k" * 9000, b"")),
)
"""Input that makes the controller close the connection."""


class Torchrun:
    def site(self: Any) -> Path:
        """Return a PYTHONPATH directory with flodl_tw and its entry points."""
        directory = self.create_temp_dir()
        (directory / "flodl_tw").symlink_to(Path(flodl_tw.__file__).parent)
        entry_points = importlib.metadata.distribution("flodl-tw").read_text("entry_points.txt")
        metadata = directory / "flodl_tw-0.dist-info"
        metadata.mkdir()
        (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: flodl-tw\nVersion: 0\n")
        (metadata / "entry_points.txt").write_text(entry_points or "")
        return directory

    def torchrun(self: Any, port: int, host: str, *args: str, conf: str = "", **environ: str) -> Command:
        """Start torchrun, with one rank by default."""
        ranks = () if any(arg.startswith("--nproc") for arg in args) else ("--nproc-per-node=1",)
        return self.command(
            *("--rdzv-backend=flodl", f"--rdzv-endpoint={LOOPBACK}:{port}", f"--rdzv-conf=host={host}{conf}"),
            *(*ranks, *args),
            name=str(get_directory(self.version) / "bin" / "torchrun"),
            wrapper=(self.python,),
            server=self.server,
            environ={**ENVIRON, "PYTHONPATH": f"{self.site()}:{ENVIRON['PYTHONPATH']}", **environ},
        )

    def wait_for_report(self: Any, command: Command, number: int) -> Any:
        """Wait for the host's report with this index, and check that it is the latest."""

        until(lambda: self.read_reports(command)[number:] or command.process.poll() is not None, "a report", LONG)
        reports = self.read_reports(command)
        self.assertEqual(len(reports), number + 1, command.err)
        return reports[number]

    def kill(self: Any, command: Command) -> None:
        """Kill only the agent, as the OOM killer would, and leave its ranks running."""
        self.kill_on_cleanup(*children_of(command.pid))
        command.send_signal(signal.SIGKILL)


class Training(Torchrun):
    def test_torchrun_and_join_hosts_train_together_despite_invalid_clients(self: Any) -> None:
        controller = self.start()
        scanned = self.create_temp_dir() / "scanned"
        program = self.program("world.py", "--until", str(scanned))
        hosts = [self.host(controller.port, "gpu-a", 2, program=program)]
        controller.wait_for_state(joined_ranks=2)
        hosts.append(self.torchrun(controller.port, "gpu-b", "--nnodes=2", "--no-python", *program))
        hosts[0].wait_for_output(b"[gpu-a:r0] broadcasting", LONG)
        for data in SILENT * 8:
            self.connect(controller, data=data)
        for data in NOISE * 8:
            client = self.connect(controller, data=data)
            with contextlib.suppress(ConnectionError):
                read_all(client)
        scanned.touch()
        self.assertEqual(self.wait_for_reports(*hosts), expected_reports(self.version, 2, 1))
        self.assertEqual(controller.wait(), 0)


class OldestTrainingTests(Training, Oldest):
    pass


class NewestTrainingTests(Training, Newest):
    pass


class NewestRestartTests(Torchrun, Newest):
    def test_killed_agent_causes_one_restart(self) -> None:
        token_file, directory = self.create_temp_dir() / "token", self.create_temp_dir()
        token_file.touch(0o600)
        token_file.write_text(TOKEN)
        controller = self.start("--token-file", str(token_file))
        program = self.program("rounds.py", str(directory), fresh=True)
        args = ("--nnodes=2", "--max-restarts=0", "--rdzv-id=job-7", *program[1:])
        first = self.torchrun(controller.port, "gpu-a", *args, conf=f",token_file={token_file}")
        controller.wait_for_state(LONG, joined_ranks=1)
        second = self.torchrun(controller.port, "gpu-b", *args, FLODL_JOIN_TOKEN=TOKEN)
        report = self.wait_for_report(second, 0)
        self.assertEqual(report["position"], [1, 2, 0, 1, 1, 2, 1, 2])
        self.assertFalse(report["token"])
        self.assertEqual(report["shared"], [LOOPBACK, str(controller.port), "job-7", "True", LOOPBACK])
        self.assertEqual(self.wait_for_report(first, 0)["shared"], report["shared"])

        self.kill(first)
        third = self.join(controller.port, "gpu-c", "--token-file", str(token_file), program=program)
        # The new host takes over the killed host's rank, and the survivor keeps its own.
        self.assertEqual(self.wait_for_report(third, 0)["position"], [0, 2, 0, 1, 0, 2, 0, 2])
        self.assertEqual(self.wait_for_report(second, 1), report)
        self.assertEqual(self.wait_for_report(third, 0)["shared"], report["shared"])

        self.assertEqual(len(re.findall(r"round \d+ ended:", controller.log)), 1)

        (directory / "fail-1").touch()
        self.assertEqual([second.wait(), third.wait(), controller.wait()], [1, 1, 1])
        self.assertIn("rank 1 on gpu-b exited with code 1", third.err.splitlines()[-1])


class OldestRestartTests(Torchrun, Oldest):
    def test_world_grows_and_restarts_until_max_restarts(self) -> None:
        directory = self.create_temp_dir()
        controller = self.start("--rejoin-timeout", "1", "--grow-after", "1")
        args = ("--nnodes=1:3", "--max-restarts=1", *self.program("rounds.py", str(directory), fresh=True)[1:])
        first = self.torchrun(controller.port, "gpu-a", *args)
        self.assertEqual(self.wait_for_report(first, 0)["position"][:2], [0, 1])
        second = self.torchrun(controller.port, "gpu-b", *args)
        self.assertEqual(self.wait_for_report(second, 0)["position"][:2], [1, 2])
        self.assertEqual(self.wait_for_report(first, 1)["position"][:2], [0, 2])

        (directory / "fail-1").touch()
        self.assertEqual(self.wait_for_report(second, 1)["position"][:2], [1, 2])
        self.assertEqual(self.wait_for_report(first, 2)["position"][:2], [0, 2])
        self.assertRegex(controller.wait_for_log("round 1 ended"), "torchrun.*'gpu-b'.*rank 1 .*code 1")
        (directory / "fail-1").touch()
        self.assertEqual([first.wait(), second.wait(), controller.wait()], [1, 1, 1])
        self.assertIn("rank 1 of host 'gpu-b' exited with code 1", first.err.splitlines()[-1])
        self.assertEqual(len(re.findall(r"round \d+ ended:", controller.log)), 2)
