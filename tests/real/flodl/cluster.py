"""Run ``examples/flodl`` under either controller and either agent.

with Cluster("--policy", "sync") as cluster:
    controller = cluster.start_controller("--target-ranks=2")
    hosts = [cluster.join("a", agent="fdl"), cluster.join("b")]
    statuses = [process.wait() for process in (controller, *hosts)]
"""

from __future__ import annotations

import json
import re
import secrets
import shlex
from collections.abc import Mapping
from typing import Any, Literal

from tests.support.network import BRIDGE_ADDRESS, Network, Process, wait_until
from tools import check_fdl
from tools.flodl_build import get_program_path

PORT = 29500
ADDRESS = f"{BRIDGE_ADDRESS}:{PORT}"
PROGRAM = get_program_path()
FDL = check_fdl.CACHE / "bin" / "fdl"
ENVIRON = {"OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1", "NCCL_SOCKET_IFNAME": "eth0", "FDL_NO_UPDATE_CHECK": "1"}


def parse_weights(host: Process) -> list[list[float]]:
    """Return the final weights that each of a host's ranks printed."""
    return [json.loads(text) for text in re.findall(r"weights (\[.*?\])", host.output)]


class Cluster(Network):
    """A training job. ``args`` are passed to the program in every role."""

    def __init__(self, *args: str, has_token: bool = True) -> None:
        self.args = args
        self._token = secrets.token_hex(16) if has_token else None

    def __enter__(self) -> Cluster:
        for path in (PROGRAM, FDL):
            if not path.exists():
                raise FileNotFoundError(f"{path} is not built; run `make flodl-build`")
        super().__enter__()
        self.environ |= ENVIRON
        if self._token:
            self.environ["FLODL_JOIN_TOKEN"] = self._token
        return self

    def start_controller(
        self, *options: str, has_coordinator: bool = True, environ: Mapping[str, str] | None = None
    ) -> Process:
        """Start flodl-tw's controller and wait until it listens. ``options`` override the defaults."""
        defaults = [f"--interface={BRIDGE_ADDRESS}", f"--port={PORT}", "--backend=cpu", "--state-dir=state"]
        if has_coordinator:
            defaults.append(f"--coordinator={shlex.join([str(PROGRAM), *self.args])}")
        return self._start_server(
            "twistd", "-n", "--pidfile=", "flodl-controller", *defaults, *options, environ=environ
        )

    def start_launcher(self, ranks: int) -> Process:
        """Start flodl's own controller and wait until it listens."""
        join = {"discovery": True, "min_rank_start": ranks, "target_ranks": ranks, "token": self._token}
        cluster = {"workers": [], "controller": {"host": BRIDGE_ADDRESS, "port": PORT, "path": ".", "join": join}}
        environ = {"FLODL_INTERNAL_FULL_CLUSTER_JSON": json.dumps(cluster).encode().hex()}
        return self._start_server(str(PROGRAM), *self.args, environ=environ)

    def _start_server(self, *argv: str, environ: Mapping[str, str] | None) -> Process:
        server = self.spawn(*argv, environ=environ)
        wait_until(lambda: server.popen.poll() is not None or self.run("ss", "-Hltn", f"sport = {PORT}"), ADDRESS)
        if server.popen.poll() is not None:
            raise RuntimeError(f"{argv[0]} exited with {server.wait()}:\n{server.output}")
        return server

    def join(
        self,
        host: str,
        *args: str,
        agent: Literal["flodl-tw", "fdl"] = "flodl-tw",
        ranks: int = 1,
        environ: Mapping[str, str] | None = None,
    ) -> Process:
        """Start an agent on ``host``. ``args`` are further arguments for this host's program."""
        environ = dict(environ or {})
        command = ["join", ADDRESS, "--host", host]
        if agent == "fdl":
            # fdl refuses to join without a GPU. This variable is its own hook for tests.
            environ["FLODL_TESTING_GPU_JSON"] = json.dumps([{"arch": "sm_90"}] * ranks)
            token = ["--token", self._token] if self._token else []
            devices = ",".join(map(str, range(ranks)))
            argv = [str(FDL), *command, *token, "--devices", devices, "--bin", str(PROGRAM), "--"]
        else:
            argv = ["flodl-tw", *command, "--nproc", str(ranks), "--", str(PROGRAM)]
        return self.spawn(*argv, *self.args, *args, host=host, environ=environ)

    def get_run(self) -> dict[str, Any]:
        """Return the controller's ``/run.json``."""
        return json.loads(self.run("curl", "-sSf", f"http://{ADDRESS}/run.json"))

    def wait_for_run(self, **expected: object) -> dict[str, Any]:
        """Return ``/run.json`` once its keys have the expected values."""
        return wait_until(lambda: run if expected.items() <= (run := self.get_run()).items() else None, str(expected))
