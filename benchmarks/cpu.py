"""Compare the cost of joins, the store, the launcher and `flodl-tw status` with that of other revisions.

The revisions alternate, and each sample has a new process. Joins, queries and NCCL ranks are the loads of join.py and
store.py. The launcher starts two ranks that sleep. Its figures cover the controller and the agent, but not the ranks.
"""

from __future__ import annotations

import os
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from twisted.internet.task import Clock

from benchmarks import join, store
from benchmarks.revisions import add_against_option, export_trees, interleave
from benchmarks.shared import (
    TIMEOUT_SECS,
    BenchmarkParser,
    Comparison,
    controller,
    precise_cpu_secs,
    raise_descriptor_limit,
)
from flodl_tw.mux.capacity import Capacity

STORE_CLIENTS = 64
RANKS = 2
SLEEPING_RANK = "import os, time; open('started-' + os.environ['RANK'], 'w').close(); time.sleep(3600)"
SETTLE_SHARE = 0.25
"""The launcher imports more modules after a few seconds, so this share of the time passes before the measurement."""


def measure_joins(name: str, trees: dict[str, Path], hosts: int, token: bytes | None) -> float:
    """Return the CPU microseconds per host. With a token, the controller also saves its history."""
    with join.start_server(name, trees, hosts, token, has_history=token is not None) as server:
        return join.measure_steady(hosts, server, join.join_with_epoll, token)[1]


def measure_queries(tree: Path, secs: float) -> float:
    """Return the CPU microseconds per query."""
    with store.our_store(tree) as server:
        clients = [store.LoadClient(server.port, store.mixed(index)) for index in range(STORE_CLIENTS)]
        _, cost = store.drive(server, clients, secs)
        join.reset_all([client.sock for client in clients])
        return cost


def measure_nccl_job(tree: Path, ranks: int, secs: float) -> dict[str, list[float]]:
    """Return the store's CPU at the job's startup and while its ranks poll, by name."""
    results = store.Results()
    with store.our_store(tree) as server:
        store.measure_job(server, results, ranks, secs, 0)
    return results.figures


def measure_status(tree: Path) -> float:
    """Return the seconds that ``flodl-tw status`` takes, from the command to its exit."""
    with controller() as server, tempfile.TemporaryDirectory() as directory:
        command = (sys.executable, "-m", "flodl_tw", "status", f"127.0.0.1:{server.port}")
        environ = os.environ | {"PYTHONPATH": str(tree), "XDG_STATE_HOME": directory}
        started_at = time.perf_counter()
        subprocess.run(command, cwd=directory, env=environ, stdout=subprocess.DEVNULL, check=True)
        return time.perf_counter() - started_at


def measure_launcher(tree: Path, secs: float) -> tuple[float, float]:
    """Return the launcher's CPU seconds until its ranks have started, and then its idle percentage of one core."""
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "rank.py").write_text(SLEEPING_RANK)
        command = (sys.executable, "-m", "flodl_tw", "launch", "--standalone", f"--nproc-per-node={RANKS}", "rank.py")
        environ = os.environ | {"PYTHONPATH": str(tree), "XDG_STATE_HOME": directory}
        log = Path(directory, "log")
        with log.open("wb") as stderr, subprocess.Popen(command, cwd=directory, env=environ, stderr=stderr) as launcher:
            try:
                deadline = time.monotonic() + TIMEOUT_SECS
                while len(list(Path(directory).glob("started-*"))) < RANKS:
                    if launcher.poll() is not None or time.monotonic() > deadline:
                        raise SystemExit(f"the ranks did not start:\n{log.read_text()}")
                    time.sleep(0.05)
                startup_secs = precise_cpu_secs(launcher.pid)
                time.sleep(SETTLE_SHARE * secs)
                before = precise_cpu_secs(launcher.pid)
                time.sleep(secs)
                return startup_secs, 100 * (precise_cpu_secs(launcher.pid) - before) / secs
            finally:
                launcher.send_signal(signal.SIGTERM)


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --hosts=20 --ranks=32 --query-secs=0.05 --idle-secs=0.2")
    parser.add_argument("--rounds", type=int, default=5, help="samples per measurement")
    parser.add_argument("--hosts", type=int, default=8000, help="hosts that join")
    parser.add_argument("--ranks", type=int, default=store.RANKS, help="ranks of the NCCL job")
    parser.add_argument("--query-secs", type=float, default=3, help="how long the store is queried")
    parser.add_argument("--idle-secs", type=float, default=20, help="how long the launcher is measured")
    add_against_option(parser)
    options = parser.parse_options()
    for name in ("rounds", "hosts", "ranks", "query_secs", "idle_secs"):
        if (value := getattr(options, name)) <= 0:
            parser.error(f"--{name.replace('_', '-')} {value:g} would measure nothing: use a positive number")
    if options.hosts + 100 > (limit := raise_descriptor_limit()):
        parser.error(f"--hosts {options.hosts}: the limit is {limit} open files; raise ulimit -Hn or use fewer hosts")
    if options.ranks > (max_ranks := Capacity.from_descriptor_limit(Clock(), limit).max_rank_connections):
        parser.error(f"--ranks {options.ranks}: {limit} descriptors allow {max_ranks}; raise ulimit -Hn")
    table = Comparison()
    with export_trees(options.against) as trees:
        for name in interleave(trees, options.rounds):
            table.add("join", "µs", name, measure_joins(name, trees, options.hosts, None))
            cost = measure_joins(name, trees, options.hosts, secrets.token_bytes(16))
            table.add("join, token and history", "µs", name, cost)
            table.add("store query", "µs", name, measure_queries(trees[name], options.query_secs))
            for label, (figure,) in measure_nccl_job(trees[name], options.ranks, options.query_secs).items():
                table.add(label, store.find_unit(label)[0], name, figure)
            startup_secs, idle_share = measure_launcher(trees[name], options.idle_secs)
            table.add("launcher, until its ranks start", "s", name, startup_secs)
            table.add("idle launcher", "% of a core", name, idle_share)
            table.add("`flodl-tw status`, elapsed time", "s", name, measure_status(trees[name]))
    table.print()


if __name__ == "__main__":
    main()
