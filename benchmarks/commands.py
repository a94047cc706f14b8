"""Time `launch`, `status`, `logs`, `report` and the dashboard, as a user meets them, beside other revisions.

A job of 2 ranks has one host. A larger job has one real host, which runs rank 0, and simulated hosts with 8 ranks each.
Its real ranks are shell scripts that print 1,000 lines, and wait. The revisions take turns, after one unmeasured round.
Requires chromium and chromium-driver.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from benchmarks.revisions import add_against_option, export_trees, interleave
from benchmarks.shared import HERE, ROOT, BenchmarkParser, Comparison, raise_descriptor_limit
from tests.support.browser import Browser
from tests.support.isolation import isolate_network

HOST_RANKS = 8
JOB = "benchmark"
COMMAND = (sys.executable, "-P", "-m", "flodl_tw")
RANK_SCRIPT = 'seq -f "step %g: loss 0.125" 1000; echo ready; read -r _ <"$0"; true'
WAIT_FOR_PAGE = """
const [hosts, done] = arguments;
const isShown = () => document.querySelectorAll('#grid > div').length >= hosts;
const check = () => isShown() ? done(performance.now()) : setTimeout(check, 2);
check();
"""
MAX_LISTED_HOSTS = 2000
TIMEOUT_SECS = 120


class Job:
    """One job of a source tree, in a home directory of its own. ``stack`` ends its processes."""

    def __init__(self, stack: ExitStack, tree: Path, ranks: int) -> None:
        self._stack = stack
        self._ranks = ranks
        self._hosts = max(1, ranks // HOST_RANKS)
        self._home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._environ = {"PATH": os.environ["PATH"], "HOME": str(self._home), "PYTHONPATH": str(tree)}

    def measure(self, browser: Browser) -> Iterator[tuple[str, float]]:
        """Yield the name and the seconds of each step."""
        self._time("token")
        os.mkfifo(self._home / "end")
        end = self._stack.enter_context((self._home / "end").open("r+b", buffering=0))
        port = find_port()
        others = self._start_others(port)

        started = time.perf_counter()
        launcher = self._launch(port)
        url = read_until(launcher, r"dashboard: (\S+)")[1]
        print(file=others.stdin, flush=True)
        read_until(launcher, "^ready")
        yield "`launch`, until rank 0 runs", time.perf_counter() - started

        # This also waits until the controller has sent the last assignment.
        self._time("status")
        for command in ("status", "logs", "report"):
            yield f"`{command}`", self._time(command)
        yield "dashboard, until it shows the hosts", self._load_page(browser, url)

        started = time.perf_counter()
        others.stdin.close()
        end.write(b"\n" * HOST_RANKS)
        launcher.stdout.read()
        if launcher.wait():
            raise RuntimeError(f"the job exited with {launcher.returncode}")
        yield "`launch`, from the ranks' end to its exit", time.perf_counter() - started

        for command in ("logs", "report"):
            yield f"`{command}`, after the job", self._time(command)

    def _start(self, *command: str | Path, **streams: Any) -> Any:
        process = subprocess.Popen(command, cwd=self._home, stdout=subprocess.PIPE, text=True, **streams)
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        return process

    def _start_others(self, port: int) -> Any:
        program = HERE / "programs" / "simulated_hosts.py"
        arguments = (str(port), str(self._hosts - 1), "run.token", JOB)
        environ = self._environ | {"PYTHONPATH": str(ROOT)}
        others = self._start(sys.executable, program, *arguments, env=environ, stdin=subprocess.PIPE)
        read_until(others, "started")
        return others

    def _launch(self, port: int) -> Any:
        size = (f"--nnodes={self._hosts}", f"--nproc-per-node={min(self._ranks, HOST_RANKS)}")
        rendezvous = (f"--rdzv-endpoint=127.0.0.1:{port}", f"--rdzv-id={JOB}", "--token-file=run.token")
        command = (*COMMAND, "launch", *size, *rendezvous, "--no-python", "sh", "-c", RANK_SCRIPT, "end")
        return self._start(*command, env=self._environ, stdin=subprocess.DEVNULL, stderr=subprocess.STDOUT)

    def _time(self, name: str) -> float:
        command = (*COMMAND, name) if name == "token" else (*COMMAND, name, "--job", JOB)
        started = time.perf_counter()
        result = subprocess.run(command, cwd=self._home, env=self._environ, capture_output=True, timeout=TIMEOUT_SECS)
        secs = time.perf_counter() - started
        if not result.stdout:
            raise RuntimeError(f"{name} printed only: {result.stderr.decode()}")
        return secs

    def _load_page(self, browser: Browser, url: str) -> float:
        browser.driver.get(url)
        milliseconds = browser.driver.execute_async_script(WAIT_FOR_PAGE, min(self._hosts, MAX_LISTED_HOSTS))
        browser.driver.get("about:blank")
        return float(milliseconds) / 1000


def find_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


def read_until(process: Any, pattern: str) -> re.Match[str]:
    line = ""
    for line in process.stdout:
        if match := re.search(pattern, line):
            return match
    raise RuntimeError(f"{process.args} ended without printing {pattern!r}; its last line was {line!r}")


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--rounds=1 --ranks=16")
    parser.add_argument("--rounds", type=int, default=9, help="jobs per revision and size")
    parser.add_argument("--ranks", type=int, nargs="+", default=(2, 16384), help="the sizes of the jobs")
    add_against_option(parser)
    options = parser.parse_options()
    isolate_network()
    raise_descriptor_limit()

    table = Comparison()
    with export_trees(options.against) as trees, closing(Browser()) as browser:
        warm_up = 0 if options.smoke else len(trees)
        for ranks in options.ranks:
            for index, name in enumerate(interleave(trees, options.rounds + bool(warm_up))):
                with ExitStack() as stack:
                    steps = list(Job(stack, trees[name], ranks).measure(browser))
                for step, secs in steps if index >= warm_up else ():
                    table.add(f"{ranks:,} ranks: {step}", "ms", name, secs * 1000)
    table.print()


if __name__ == "__main__":
    main()
