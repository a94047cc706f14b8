"""Shared benchmark helpers: options, server processes, concurrent connections and result tables."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import resource
import select
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import IO

from benchmarks.figures import OURS, Row, format_table
from flodl_tw.core.wire.framing import JOIN_MAGIC, ZERO_KEY
from flodl_tw.core.wire.messages import encode_join
from flodl_tw.testing import make_hello
from tools import framework_env, torch_env, tuning_env

HERE = Path(__file__).parent
ROOT = HERE.absolute().parent
TIMEOUT_SECS = 120.0
MAX_UNANSWERED = 4000
"""Below the listen backlog. Overflowing it would measure the kernel's SYN retransmission timer."""
PORTS_PER_ADDRESS = 8000
"""connect() slows down sharply once a source address has used half of the ephemeral ports."""
IP_BIND_ADDRESS_NO_PORT = 24
LAUNCHERS = ("warm", "cold", "torchrun")
LAUNCH = (sys.executable, "-m", "flodl_tw", "launch")
ROWS_VARIABLE = "BENCHMARK_ROWS"
"""Names a file that receives each result row as a line of JSON, for ``report.py``."""


class BenchmarkParser(argparse.ArgumentParser):
    """A benchmark's command line. ``smoke`` holds the options that ``--smoke`` stands for."""

    def __init__(self, description: str | None, *, smoke: str) -> None:
        prog = f"python -m benchmarks.{Path(sys.argv[0]).stem}"
        super().__init__(prog, description=description, formatter_class=HelpFormatter)
        self._smoke = smoke.split()
        self._has_frameworks = False
        self._has_trl = False
        self.add_argument("--smoke", action="store_true", help=f"only check that the benchmark works: {smoke}")

    def add_torch_option(self, *, frameworks: bool = False, trl: bool = False) -> None:
        self._has_frameworks = frameworks
        self._has_trl = trl
        needs = "TRL" if trl else "torch, transformers and Lightning" if frameworks else "torch"
        text = f"an interpreter that has {needs} (default: one that is built in the user's cache)"
        self.add_argument("--torch-python", metavar="PATH", type=find_interpreter, help=text)

    def parse_options(self) -> argparse.Namespace:
        """Parse the command line, find torch if needed, and give child processes Python's default settings."""
        options = self.parse_args()
        if options.smoke:
            options = self.parse_args(namespace=self.parse_args(self._smoke))
        for name in ("PYTHONDONTWRITEBYTECODE", "PYTHONUNBUFFERED"):
            os.environ.pop(name, None)
        if "torch_python" in options and options.torch_python is None:
            options.torch_python = self._find_default_python(options)
        return options

    def _find_default_python(self, options: argparse.Namespace) -> str:
        # The cached environments have no CUDA libraries.
        if getattr(options, "device", "cpu") == "cuda":
            return sys.executable
        if self._has_trl:
            return str(tuning_env.TRL.ensure())
        return find_torch(frameworks=self._has_frameworks)


class HelpFormatter(argparse.RawDescriptionHelpFormatter):
    def _get_help_string(self, action: argparse.Action) -> str | None:
        has_default = action.default and action.default != argparse.SUPPRESS
        return f"{action.help} (default: %(default)s)" if has_default else action.help


def find_interpreter(name: str) -> str:
    if (path := shutil.which(name)) is None:
        raise argparse.ArgumentTypeError(f"{name} is not executable: pass the path of a Python interpreter")
    return os.path.abspath(path)


def find_torch(*, frameworks: bool = False) -> str:
    """Return the cached interpreter with the newest torch, building its environment if needed."""
    try:
        return str(framework_env.ensure_environment() if frameworks else torch_env.ensure_environment(torch_env.NEWEST))
    except torch_env.BuildError as error:
        raise SystemExit(f"cannot install torch: {error}") from None


def build_python_path(*directories: Path) -> str:
    """Return a PYTHONPATH that starts with ``directories``. The dependencies may be on the inherited one."""
    inherited = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    return os.pathsep.join(map(os.path.abspath, (*directories, *inherited)))


def is_fork_server_ready(log: str, package: str) -> bool:
    """Return whether a launcher's fork server has imported ``package``. Exit if it never will."""
    if refusal := re.search(f"(restarts will be cold|not preloading {package}:).*", log):
        raise SystemExit(f"cannot measure a warm restart: {refusal[0]}")
    return bool(re.search(f"the fork server is ready.*{package}", log))


class Server:
    """A server process and its resource usage."""

    def __init__(self, process: subprocess.Popen[bytes], port_file: Path, started: float) -> None:
        self.process = process
        deadline = started + 30
        while not port_file.exists():
            if process.poll() is not None or time.perf_counter() > deadline:
                raise SystemExit(f"the server did not start: {process.args!r}")
            time.sleep(0.002)
        self.port = int(port_file.read_text())
        self.start_secs = time.perf_counter() - started

    def cpu_secs(self) -> float:
        return precise_cpu_secs(self.process.pid)

    def rss_kib(self) -> float:
        return memory(self.process.pid)[0] * 1024


@contextlib.contextmanager
def run_server(
    *command: str | Path, directory: str, stdin: int | None = None, stderr: IO[bytes] | None = None, tree: Path = ROOT
) -> Iterator[Server]:
    """Run a server that writes its port to ``directory/port``, and kill it on exit."""
    started = time.perf_counter()
    environ = {**os.environ, "PYTHONPATH": str(tree)}
    with subprocess.Popen(command, cwd=directory, env=environ, stdin=stdin, stderr=stderr) as process:
        try:
            yield Server(process, Path(directory, "port"), started)
        finally:
            process.kill()


@contextlib.contextmanager
def controller(*options: str, tree: Path = ROOT, admission: str = "--open-admission") -> Iterator[Server]:
    """Run the controller of a source tree under twistd."""
    command = (
        str(Path(sys.executable).with_name("twistd")),
        *("-n", "--pidfile=", "--logfile=log", "flodl-controller", admission, "--interface=127.0.0.1"),
        *("--port=0", "--port-file=port", "--state-dir=state", *options),
    )
    with tempfile.TemporaryDirectory() as directory, run_server(*command, directory=directory, tree=tree) as server:
        # The web server loads lazily. Warm it up before measuring.
        with socket.create_connection(("127.0.0.1", server.port)) as client:
            client.sendall(b"GET /state.json HTTP/1.0\r\n\r\n")
            while client.recv(4096):
                pass
        yield server


def memory(pid: int) -> tuple[float, float]:
    """Return a process's RSS and PSS in MiB."""
    text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    found = {name: int(kib) / 1024 for name, kib in re.findall(r"^(Rss|Pss): +([0-9]+) kB", text, re.MULTILINE)}
    return found["Rss"], found["Pss"]


def cpu_secs(pid: int) -> float:
    """Return the CPU time of all of a process's threads, with 10 ms resolution."""
    return sum(map(int, Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13])) / 100


def precise_cpu_secs(pid: int) -> float:
    """Return the CPU time of all of a process's threads, with nanosecond resolution."""
    # This is the clock ID that clock_getcpuclockid(3) returns on Linux.
    return time.clock_gettime(~pid << 3 | 2)


def raise_descriptor_limit() -> int:
    """Raise the open-file limit to the hard limit and return it."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return hard


def hello(index: int) -> bytes:
    """Encode the channel magic and hello of host ``index``."""
    return JOIN_MAGIC + encode_join(ZERO_KEY, 4, make_hello(f"gpu-node-{index:05d}.cluster.example"))


def connect_many(
    port: int,
    greetings: Sequence[bytes],
    expected: int,
    measure: Callable[[bytes], int] = len,
    *,
    ports_per_address: int = PORTS_PER_ADDRESS,
) -> tuple[float, list[socket.socket]]:
    """Send each greeting on its own connection, concurrently. Return the elapsed seconds and the sockets.

    A response is complete when ``measure``, summed over its chunks, reaches ``expected``.
    """
    poller = select.epoll()
    sockets: dict[int, socket.socket] = {}
    remaining: dict[int, int] = {}
    unanswered: set[int] = set()
    started = time.perf_counter()
    while remaining or len(sockets) < len(greetings):
        while len(sockets) < len(greetings) and len(unanswered) < MAX_UNANSWERED:
            sock = socket.socket()
            if subnet_host := len(sockets) // ports_per_address:
                sock.setsockopt(socket.IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)
                sock.bind((f"127.0.0.{1 + subnet_host}", 0))
            sock.connect(("127.0.0.1", port))
            sock.sendall(greetings[len(sockets)])
            sockets[sock.fileno()], remaining[sock.fileno()] = sock, expected
            unanswered.add(sock.fileno())
            poller.register(sock, select.EPOLLIN)
        if time.perf_counter() - started > TIMEOUT_SECS:
            raise SystemExit(f"{len(remaining)} of {len(greetings)} connections got no response after {TIMEOUT_SECS} s")
        for descriptor, _ in poller.poll(1, 4096):
            data = sockets[descriptor].recv(4096)
            if not data:
                raise SystemExit("the server has closed a connection")
            unanswered.discard(descriptor)
            remaining[descriptor] -= measure(data)
            if remaining[descriptor] <= 0:
                del remaining[descriptor]
                poller.unregister(descriptor)
    poller.close()
    return time.perf_counter() - started, list(sockets.values())


def close_all(sockets: list[socket.socket]) -> None:
    for sock in sockets:
        sock.close()


def record_row(name: str, unit: str, samples: dict[str, list[float]]) -> None:
    """Pass each contender's samples to ``report.py``, if it started this process."""
    if path := os.environ.get(ROWS_VARIABLE):
        rounded = {key: [float(f"{value:.4g}") for value in values] for key, values in samples.items() if values}
        with open(path, "a") as file:
            print(json.dumps({"name": name, "unit": unit, "samples": rounded}), file=file)


class Comparison:
    """A table of measurements with any number of baselines."""

    def __init__(self) -> None:
        self._rows: dict[str, Row] = {}

    def add(self, name: str, unit: str, contender: str, value: float) -> None:
        self._rows.setdefault(name, Row(name, unit, {})).samples.setdefault(contender, []).append(value)

    def add_launcher(self, name: str, unit: str, launcher: str, value: float) -> None:
        """Add a sample of "warm", "cold" or "torchrun". The first two have a row each, with torchrun as baseline."""
        for mode in ("warm", "cold"):
            if launcher in (mode, "torchrun"):
                self.add(f"{name}, {mode}", unit, OURS if launcher == mode else launcher, value)

    def print(self) -> None:
        print(format_table(list(self._rows.values())), flush=True)
        for row in self._rows.values():
            record_row(row.name, row.unit, row.samples)


def print_header(baseline: str = "baseline", ratio: str = "ratio") -> None:
    print(
        f"| measurement | median | range | {baseline} | {ratio} | target |\n| --- | --- | --- | --- | --- | --- |",
        flush=True,
    )


def print_row(name: str, ours: list[float], peer: list[float] | None, unit: str, target: str) -> None:
    """Print the medians, the range and the median per-round ratio. ``name`` may end in "; baseline: NAME"."""
    measurement, _, baseline = name.partition("; baseline: ")
    record_row(measurement, unit, {OURS: ours, baseline: peer or []})
    spread = f"{min(ours):.3g}-{max(ours):.3g}"
    baseline_text, ratio = "", ""
    if peer:
        baseline_text = f"{statistics.median(peer):.3g}"
        ratios = [a / b for a, b in zip(ours, peer, strict=True) if b]
        ratio = f"{statistics.median(ratios):.2f}" if ratios else ""
    print(
        f"| {name} | {statistics.median(ours):.3g} {unit} | {spread} | {baseline_text} | {ratio} | {target} |",
        flush=True,
    )
