"""Benchmark the time from a rank's failure to the next round's first optimizer step, with real DDP on gloo.

Warm restarts, cold restarts and torchrun take turns. Each launch fails once by SIGKILL and once by an exception. The
fork server has finished importing before a failure. Memory is the anonymous PSS of the launcher and its descendants.

usage: restart.py [--turns N] [--ranks N] [--torch-python PATH] [--json]
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path

from benchmarks.shared import TIMEOUT_SECS, print_header, print_row

FAULTS = {"sigkill": signal.SIGKILL, "exception": signal.SIGUSR1}
SETTLE_SECS = 2.0
"""Training time before a failure, in which the agent sees that the round makes progress."""
ROWS = {
    "sigkill_step_secs": ("SIGKILL to first step", "s"),
    "sigkill_start_secs": ("SIGKILL to the script's first line", "s"),
    "exception_step_secs": ("exception to first step", "s"),
    "exception_start_secs": ("exception to the script's first line", "s"),
    "first_round_mib": ("memory in the first round", "MiB"),
    "restarted_mib": ("memory after a restart", "MiB"),
}
TARGETS = {
    "warm": {"sigkill_step_secs": "0.1", "exception_step_secs": "0.25"},
    "cold": {"sigkill_step_secs": "1", "exception_step_secs": "1"},
}
TRAIN = """
import time
started = time.monotonic()
import itertools, os, signal
import torch
import torch.distributed as dist

def fail(*_):
    raise RuntimeError("injected fault")

signal.signal(signal.SIGUSR1, fail)
attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
store, rank, size = next(dist.rendezvous("env://"))
# torchrun keeps its store across restarts, so gloo could read a dead peer's address.
dist.init_process_group("gloo", store=dist.PrefixStore(attempt, store), rank=rank, world_size=size)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
optimizer = torch.optim.AdamW(model.parameters())
for step in itertools.count():
    optimizer.zero_grad()
    model(torch.randn(8, 64)).square().mean().backward()
    optimizer.step()
    if not step:
        os.write(1, f"STEP {attempt} {rank} {os.getpid()} {started} {time.monotonic()}\\n".encode())
    time.sleep(0.02)
"""


def measure_memory(pid: int) -> float:
    """Return the anonymous PSS of a process and its descendants in MiB."""
    own, children = 0.0, []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            if int(path.read_bytes().rpartition(b")")[2].split()[1]) == pid:
                children.append(int(path.parent.name))
    with contextlib.suppress(OSError):
        own = sum(map(int, re.findall(r"Pss_Anon: +([0-9]+)", Path(f"/proc/{pid}/smaps_rollup").read_text()))) / 1024
    return own + sum(map(measure_memory, children))


def measure_restarts(process: subprocess.Popen[bytes], log: Path, ranks: int, *, is_warm: bool) -> dict[str, float]:
    def wait_until(condition: Callable[[str], bool]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECS
        while not condition(log.read_text()):
            if process.poll() is not None or time.monotonic() > deadline:
                raise SystemExit(f"{process.args!r} made no progress:\n{log.read_text()[-4000:]}")
            time.sleep(0.05)

    def wait_for_step(number: int) -> tuple[int, float, float]:
        """Return the last rank's PID, and the times by which all ranks had started and had taken a step."""
        pattern = re.compile(rf"STEP {number} (\S+) (\S+) (\S+) (\S+)\n")
        wait_until(lambda text: len(pattern.findall(text)) == ranks)
        rows = sorted(tuple(map(float, row)) for row in pattern.findall(log.read_text()))
        return int(rows[-1][1]), max(row[2] for row in rows), max(row[3] for row in rows)

    victim, _, _ = wait_for_step(0)
    wait_until(lambda text: not is_warm or "the fork server is ready" in text)
    result = {"first_round_mib": measure_memory(process.pid)}
    for number, (fault, fault_signal) in enumerate(FAULTS.items(), 1):
        time.sleep(SETTLE_SECS)
        failed = time.monotonic()
        os.kill(victim, fault_signal)
        victim, started, stepped = wait_for_step(number)
        result |= {f"{fault}_start_secs": started - failed, f"{fault}_step_secs": stepped - failed}
    if is_warm and log.read_text().count("cold start") != 1:
        raise SystemExit(f"a restart was not warm:\n{log.read_text()}")
    return result | {"restarted_mib": measure_memory(process.pid)}


def run_launcher(name: str, python: str, ranks: int) -> dict[str, float]:
    restarts = f"--max-restarts={len(FAULTS)}"
    if name == "torchrun":
        argv = [python, "-m", "torch.distributed.run", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0"]
        argv += ["--local-addr=127.0.0.1", f"--nproc-per-node={ranks}", restarts]
    else:
        # The failures are seconds apart, which would otherwise be delayed as a crash loop.
        argv = [str(Path(sys.executable).with_name("flodl-tw")), "run", f"--nproc={ranks}", "--restart-backoff=0"]
        argv += [restarts, *(["--warm-restart"] if name == "warm" else []), "--", python]
    environ = {**os.environ, "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as directory, (log := Path(directory, "log")).open("ab") as output:
        Path(directory, "train.py").write_text(TRAIN)
        with subprocess.Popen(
            [*argv, "train.py"], cwd=directory, env=environ, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        ) as process:
            try:
                return measure_restarts(process, log, ranks, is_warm=name == "warm")
            finally:
                process.terminate()


def main() -> None:
    from peers.torch_env import NEWEST, python_with

    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--turns", type=int, default=2)
    parser.add_argument("--ranks", type=int, default=2)
    parser.add_argument("--torch-python", default=python_with(NEWEST))
    parser.add_argument("--json", action="store_true", help="print every sample, by launcher and measurement")
    options = parser.parse_args()
    if options.torch_python is None:
        parser.error("there is no environment with torch: run `make torch-env` or pass --torch-python")
    names = [*TARGETS, "torchrun"]
    samples: dict[str, dict[str, list[float]]] = {name: defaultdict(list) for name in names}
    for _ in range(options.turns):
        for name in names:
            for key, value in run_launcher(name, os.path.abspath(options.torch_python), options.ranks).items():
                samples[name][key].append(round(value, 4))
        names.append(names.pop(0))
    if options.json:
        print(json.dumps({"ranks": options.ranks, "samples": samples}))
        return
    print_header("torchrun")
    for key, (title, unit) in ROWS.items():
        for name, targets in TARGETS.items():
            print_row(f"{title}, {name}", samples[name][key], samples["torchrun"][key], unit, targets.get(key, ""))


if __name__ == "__main__":
    main()
