"""Measure the time from the command to the last rank's start, under `launch --hostfile` and `ssh HOST torchrun`.

Each host is a set of namespaces with its own sshd, and runs one rank. The hosts share this machine's cores, so the
times mostly reflect the CPU time of all hosts together. The baseline starts every ssh at once, and uses torchrun's
static rendezvous, which is its fastest. Both start the rank with the same Python. The rank does not import torch,
which would add the same time to both.

The launchers take turns, after one unmeasured round that fills the file and bytecode caches. Needs root and OpenSSH.
"""

from __future__ import annotations

import re
import shlex
import time
from itertools import pairwise
from pathlib import Path

from benchmarks.figures import OURS
from benchmarks.revisions import interleave
from benchmarks.shared import BenchmarkParser, Comparison
from tests.real.ssh.lab import Lab, find_missing_prerequisites
from tests.support.network import wait_until

BASELINE = "ssh and torchrun"
TORCHRUN_MIB = 300
"""The memory to allow for each host under the baseline."""
TIMEOUT_SECS = 300
# The rank stays, so that no launcher spends time on exiting while other hosts still start.
RANK = """
import os, time
with open("started", "a") as file:
    file.write(f"{time.time()}\\n")
time.sleep(3600)
"""


def format_baseline(lab: Lab, python: str) -> str:
    """Return a shell script that starts torchrun on every host in parallel."""
    hosts = list(lab.addresses)
    torchrun = [python, "-m", "torch.distributed.run", f"--nnodes={len(hosts)}", f"--master-addr={hosts[0]}"]
    lines = []
    for index, host in enumerate(hosts):
        command = f"cd {shlex.quote(str(lab.work))} && exec {shlex.join(torchrun)} --node-rank={index} start.py"
        lines.append(f"ssh -n {host} {shlex.quote(command)} &")
    return "\n".join([*lines, "wait"])


def measure_start(launcher: str, count: int, python: str) -> float:
    with Lab(*(f"node{index}" for index in range(count))) as lab:
        for host in lab.addresses:
            lab.boot(host)
        (lab.work / "hosts").write_text("".join(f"{host} slots=1\n" for host in lab.addresses))
        (lab.work / "start.py").write_text(RANK)
        times = lab.work / "started"
        times.touch()
        if launcher == OURS:
            command = ("env", f"PYTHON_EXEC={python}", "flodl-tw", "launch", "--hostfile=hosts", "start.py")
        else:
            command = ("sh", "-c", format_baseline(lab, python))
        started = time.time()
        process = lab.spawn(*lab.on("head"), *command)

        def have_all_started() -> bool:
            if process.popen.poll() is not None:
                raise SystemExit(f"{launcher} exited with {process.wait()}:\n{process.output}")
            return times.read_text().count("\n") == count

        wait_until(have_all_started, f"{count} ranks under {launcher}", TIMEOUT_SECS)
        return max(map(float, times.read_text().split())) - started


def check_machine(hosts: int) -> None:
    if missing := find_missing_prerequisites():
        raise SystemExit(f"this benchmark needs {', '.join(missing)}: see .ci/run for the packages")
    available = int(re.findall(r"MemAvailable: +(\d+)", Path("/proc/meminfo").read_text())[0]) // 1024
    if hosts * TORCHRUN_MIB > available:
        raise SystemExit(f"{hosts} hosts need {hosts * TORCHRUN_MIB} MiB, but {available} MiB are free: lower --hosts")


def main() -> None:
    parser = BenchmarkParser(__doc__, smoke="--hosts 2 --rounds=1")
    parser.add_argument("--hosts", type=int, nargs="+", default=[2, 8, 32], help="numbers of hosts")
    parser.add_argument("--rounds", type=int, default=2, help="launches per launcher and number of hosts")
    parser.add_torch_option()
    options = parser.parse_options()
    counts, launchers = sorted(set(options.hosts)), (OURS, BASELINE)
    check_machine(counts[-1])
    for launcher in () if options.smoke else launchers:
        measure_start(launcher, 2, options.torch_python)
    table = Comparison()
    samples: dict[tuple[str, int], list[float]] = {}
    for count in counts:
        for launcher in interleave(launchers, options.rounds):
            secs = measure_start(launcher, count, options.torch_python)
            print(f"{launcher}, {count} hosts: {secs:.2f} s", flush=True)
            samples.setdefault((launcher, count), []).append(secs)
            table.add(f"command to last rank, {count} hosts", "s", launcher, secs)
    # With linear growth, these rows are equal.
    for few, many in pairwise(counts):
        for launcher in launchers:
            for short, long in zip(samples[launcher, few], samples[launcher, many], strict=True):
                table.add(f"each added host, from {few} to {many}", "s", launcher, (long - short) / (many - few))
    table.print()


if __name__ == "__main__":
    main()
