"""Compare channel forwarding with HAProxy, and measure join latency under forwarding load.

Requires a C compiler and HAProxy (Debian: apt-get install gcc haproxy).
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from benchmarks.join import single_joins
from benchmarks.revisions import add_against_option, export_trees, interleave
from benchmarks.shared import (
    HERE,
    TIMEOUT_SECS,
    BenchmarkParser,
    Comparison,
    Server,
    controller,
    raise_descriptor_limit,
    run_server,
)
from flodl_tw.core.wire.framing import DATA_MAGIC

CHUNK_BYTES = 256 * 1024
WORKLOADS = {
    "one upload": ("upload", 1, CHUNK_BYTES),
    "one download": ("download", 1, CHUNK_BYTES),
    "eight uploads": ("upload", 8, CHUNK_BYTES),
    "64 KiB echo, 64 clients": ("echo", 64, 64 * 1024),
    "64 B echo, 64 clients": ("echo", 64, 64),
    "new connections, 16 clients": ("connect", 16, 64),
}
TWISTD_WITHOUT_SPLICE = "import os; del os.splice; from twisted.scripts.twistd import run; run()"
HAPROXY_CONFIG = """
global
    maxconn 400
    nbthread 2
listen data
    mode tcp
    bind fd@{descriptor}
    timeout connect 5s
    timeout client 120s
    timeout server 120s
    tcp-request inspect-delay 30s
    tcp-request content reject unless {{ req.payload(0,4) -m bin {magic} }}
    server backend 127.0.0.1:{backend}
"""


@contextlib.contextmanager
def spawn(*command: object, **options: Any) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(list(map(str, command)), stdout=subprocess.PIPE, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def find_program(name: str) -> str:
    path = shutil.which(name, path=os.pathsep.join([*os.get_exec_path(), "/usr/sbin"]))
    if path is None:
        raise SystemExit(f"{name} is not installed: on Debian, run `apt-get install gcc haproxy`")
    return path


@contextlib.contextmanager
def run_haproxy(directory: Path, backend: int) -> Iterator[Server]:
    config, port_file = directory / "haproxy.cfg", directory / "port"
    with socket.create_server(("127.0.0.1", 0)) as listener:
        config.write_text(HAPROXY_CONFIG.format(descriptor=listener.fileno(), magic=DATA_MAGIC.hex(), backend=backend))
        port_file.write_text(str(listener.getsockname()[1]))
        with spawn(find_program("haproxy"), "-db", "-f", config, pass_fds=[listener.fileno()]) as process:
            listener.close()
            yield Server(process, port_file, time.perf_counter())


@contextlib.contextmanager
def run_without_splice(directory: Path, flags: list[str]) -> Iterator[Server]:
    """Run a controller that lacks ``os.splice``, and therefore forwards with paired Twisted transports."""
    twistd = (sys.executable, "-c", TWISTD_WITHOUT_SPLICE, "-n", "--pidfile=", "--logfile=log")
    plugin = ("flodl-controller", "--open-admission", "--interface=127.0.0.1", "--port=0", "--port-file=port")
    with run_server(*twistd, *plugin, *flags, directory=str(directory)) as server:
        yield server


def run_load(load: Path, server: Server, workload: str, secs: float) -> tuple[float, float]:
    """Return operations per second, and the proxy's CPU seconds per operation."""
    cpu = server.cpu_secs()
    command = [load, *map(str, (server.port, *WORKLOADS[workload], secs))]
    count, elapsed = map(float, subprocess.check_output(command, timeout=secs + TIMEOUT_SECS).split())
    return count / elapsed, (server.cpu_secs() - cpu) / count


def compare_workloads(table: Comparison, load: Path, servers: dict[str, Server], rounds: int, secs: float) -> None:
    for workload, (_, _, size) in WORKLOADS.items():
        for server in servers.values():
            run_load(load, server, workload, 0)  # Warm up.
        for name in interleave(servers, rounds):
            rate, cost = run_load(load, servers[name], workload, secs)
            if size == CHUNK_BYTES:
                table.add(workload, "GB/s", name, rate * size / 1e9)
                table.add(f"{workload}: CPU", "s/GB", name, cost / size * 1e9)
            else:
                table.add(workload, "/s", name, rate)
                table.add(f"{workload}: CPU", "µs", name, cost * 1e6)


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --secs=0.02")
    parser.add_argument("--rounds", type=int, default=3, help="samples per figure")
    parser.add_argument("--secs", type=float, default=0.5, help="how long each load lasts")
    parser.add_argument("--transports", action="store_true", help="compare with paired Twisted transports, not HAProxy")
    add_against_option(parser)
    options = parser.parse_options()
    raise_descriptor_limit()
    table = Comparison()
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        load = directory / "forward_load"
        flags = ("-std=gnu23", "-O2", "-pthread")
        subprocess.run([find_program("cc"), *flags, "-o", load, HERE / "forward_load.c"], check=True)
        backend = int(stack.enter_context(spawn(load)).stdout.readline())
        flags = [f"--{channel}=tcp:127.0.0.1:{backend}" for channel in ("data", "control")]
        if options.transports:
            servers = {"paired transports": stack.enter_context(run_without_splice(directory, flags))}
        else:
            servers = {"HAProxy": stack.enter_context(run_haproxy(directory, backend))}
        trees = stack.enter_context(export_trees(options.against))
        for name, tree in trees.items():
            servers[name] = stack.enter_context(controller(*flags, "--min-rank-start=100000", tree=tree))
        compare_workloads(table, load, servers, options.rounds, options.secs)
        for name in trees:
            with spawn(load, servers[name].port, *WORKLOADS["eight uploads"], TIMEOUT_SECS):
                time.sleep(0.2)
                table.add("join during eight uploads", "ms", name, statistics.median(single_joins(servers[name], 50)))
    table.print()


if __name__ == "__main__":
    main()
