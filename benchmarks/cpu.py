"""Compare the CPU time of joins, the store, the launcher and `flodl-tw status` with that of other revisions.

The speed of a shared machine can halve from one second to the next. The revisions therefore run at the same time on
one core, where they meet the same speed, and their loads come from the other cores. Each sample has a new process.

Joins, queries and NCCL ranks are the loads of join.py and store.py. The launcher starts two ranks that sleep. Its
figures cover the controller and the agent, but not the ranks.
"""

from __future__ import annotations

import argparse
import os
import resource
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from multiprocessing import get_context
from pathlib import Path

from twisted.internet.task import Clock

from benchmarks import join, store
from benchmarks.revisions import add_against_option, export_trees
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
SETTLE_SHARE = 0.4
"""The launcher imports more modules after a few seconds, so this share of the time passes before the measurement."""
MEASURED_CORES = {min(os.sched_getaffinity(0))}
LOAD_CORES = os.sched_getaffinity(0) - MEASURED_CORES or MEASURED_CORES
Figures = list[tuple[str, str, float]]
"""The name, unit and value of each figure."""


def pin(pid: int = 0) -> None:
    """Move a process's main thread to the core that the revisions share. By default, move this process."""
    os.sched_setaffinity(pid, MEASURED_CORES)


def measure_joins(options: argparse.Namespace, tree: Path, *, has_token: bool = False) -> Figures:
    """Measure the CPU time per host. With a token, the controller also saves its history."""
    token = secrets.token_bytes(16) if has_token else None
    with join.start_server("", {"": tree}, options.hosts, token, has_history=has_token) as server:
        pin(server.process.pid)
        _, cost = join.measure_steady(options.hosts, server, join.join_with_epoll, token)
    return [("join, token and history" if has_token else "join", "µs", cost)]


def measure_queries(options: argparse.Namespace, tree: Path) -> Figures:
    with store.our_store(tree) as server:
        pin(server.process.pid)
        clients = [store.LoadClient(server.port, store.mixed(index)) for index in range(STORE_CLIENTS)]
        _, cost = store.drive(server, clients, options.query_secs)
        join.reset_all([client.sock for client in clients])
    return [("store query", "µs", cost)]


def measure_nccl_job(options: argparse.Namespace, tree: Path) -> Figures:
    results = store.Results()
    with store.our_store(tree) as server:
        pin(server.process.pid)
        store.measure_job(server, results, options.ranks, options.query_secs, 0)
    return [(name, store.find_unit(name)[0], value) for name, (value,) in results.figures.items()]


def measure_status(options: argparse.Namespace, tree: Path) -> Figures:
    def read_cpu_secs() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    with controller() as server, tempfile.TemporaryDirectory() as directory:
        command = (sys.executable, "-m", "flodl_tw", "status", f"127.0.0.1:{server.port}")
        environ = os.environ | {"PYTHONPATH": str(tree), "XDG_STATE_HOME": directory}
        before = read_cpu_secs()
        subprocess.run(command, cwd=directory, env=environ, stdout=subprocess.DEVNULL, preexec_fn=pin, check=True)
        return [("`flodl-tw status`", "s", read_cpu_secs() - before)]


def measure_launcher(options: argparse.Namespace, tree: Path) -> Figures:
    secs = options.idle_secs
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "rank.py").write_text(SLEEPING_RANK)
        command = (sys.executable, "-m", "flodl_tw", "launch", "--standalone", f"--nproc-per-node={RANKS}", "rank.py")
        environ = os.environ | {"PYTHONPATH": str(tree), "XDG_STATE_HOME": directory}
        log = Path(directory, "log")
        with log.open("wb") as stderr, subprocess.Popen(command, cwd=directory, env=environ, stderr=stderr) as launcher:
            try:
                pin(launcher.pid)
                deadline = time.monotonic() + TIMEOUT_SECS
                while len(list(Path(directory).glob("started-*"))) < RANKS:
                    if launcher.poll() is not None or time.monotonic() > deadline:
                        raise SystemExit(f"the ranks did not start:\n{log.read_text()}")
                    time.sleep(0.05)
                startup_secs = precise_cpu_secs(launcher.pid)
                time.sleep(SETTLE_SHARE * secs)
                before = precise_cpu_secs(launcher.pid)
                time.sleep(secs)
                idle_share = 100 * (precise_cpu_secs(launcher.pid) - before) / secs
            finally:
                launcher.send_signal(signal.SIGTERM)
    return [("launcher, until its ranks start", "s", startup_secs), ("idle launcher", "% of a core", idle_share)]


MEASUREMENTS = (
    measure_joins,
    partial(measure_joins, has_token=True),
    measure_queries,
    measure_nccl_job,
    measure_status,
    measure_launcher,
)


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --hosts=20 --ranks=32 --query-secs=0.05 --idle-secs=0.2")
    parser.add_argument("--rounds", type=int, default=5, help="samples per measurement")
    parser.add_argument("--hosts", type=int, default=8000, help="hosts that join")
    parser.add_argument("--ranks", type=int, default=store.RANKS, help="ranks of the NCCL job")
    parser.add_argument("--query-secs", type=float, default=5, help="how long the store is queried")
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
    os.sched_setaffinity(0, LOAD_CORES)
    table = Comparison()
    # A process that imported this module again would see only the cores of the load.
    context = get_context("fork")
    with export_trees(options.against) as trees, ProcessPoolExecutor(len(trees), context) as pool:
        for measure in MEASUREMENTS * options.rounds:
            for revision, figures in zip(trees, pool.map(partial(measure, options), trees.values()), strict=True):
                for name, unit, value in figures:
                    table.add(name, unit, revision, value)
    table.print()


if __name__ == "__main__":
    main()
