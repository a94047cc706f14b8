"""Runs one case under one launcher, with real interpreters."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from tests.loopback.agents import BASE, children_of, kill_all, script, start_ticks
from tests.real.diagnosis.case import OTHER_PID, PROGRAMS, Case
from tests.real.diagnosis.cluster import DATA, Host, create_hosts, get_address
from tests.real.diagnosis.scoring import TORCHRUN, Outcome, find_warnings
from tests.real.diagnosis.services import run_services
from tests.real.nccl import library
from tests.support.leftovers import kill_processes_in

SITE_PACKAGES = "site-packages"
MAX_RUN_SECS = 240
REPEATED_WARNING_SECS = 3
"""How long a job continues after an expected warning, to show whether the warning repeats."""


def run_case(case: Case, launcher: str, python: Path, directory: Path) -> Outcome:
    """Run the job in a new ``directory``, which keeps each node's output."""
    directory.mkdir(parents=True)
    command = _build_command(case, launcher, python)
    program = _prepare_program(case, directory)
    logs = [directory / f"node-{node}.log" for node in range(case.nodes)]
    with ExitStack() as stack:
        services = stack.enter_context(run_services(directory, case.disk)) if case.has_server or case.disk else {}
        environ = _build_environ(case, launcher, python, directory, services)
        hosts = _set_up_hosts(case, directory, stack) if case.machine else []
        processes = []
        for node, log in enumerate(logs):
            process = subprocess.Popen(
                [
                    *(hosts[node].enter if hosts else ()),
                    *command,
                    f"--node-rank={node}",
                    *program,
                ],
                cwd=directory,
                env=environ | ({"PATH": hosts[node].driver.path} if hosts else {}),
                stdin=subprocess.DEVNULL,
                stdout=stack.enter_context(log.open("wb")),
                stderr=subprocess.STDOUT,
            )
            stack.callback(_stop, process)
            processes.append(process)
        _wait(case, launcher, processes, logs[0], hosts)
        return Outcome(
            launcher,
            status=processes[0].poll(),
            consoles=[_read_console(log) for log in logs],
            was_injected=any(directory.glob("injected-*")),
            has_finished=len(list(directory.glob("finished-*"))) == case.world_size,
            has_dump=any(path.stat().st_size for path in directory.glob("flight-recorder-*")),
            rounds=max((path.stat().st_size for path in directory.glob("rounds-*")), default=1),
        )


def _prepare_program(case: Case, directory: Path) -> list[str]:
    """Return the arguments that start the program. An installed package gets a short script, as it does from pip."""
    if case.is_installed:
        shutil.copytree(case.source_directory, directory / SITE_PACKAGES / case.program)
        shutil.copy(PROGRAMS / "harness.py", directory / SITE_PACKAGES)
        (directory / "train.py").write_text(f"import sys\nfrom {case.program}.cli import main\nsys.exit(main())\n")
        return ["train.py"]
    if (PROGRAMS / case.program).is_dir():
        return ["-m", case.program]
    return [str(PROGRAMS / f"{case.program}.py")]


def _set_up_hosts(case: Case, directory: Path, stack: ExitStack) -> list[Host]:
    hosts = create_hosts(directory, case.nodes, case.machine.gpus, stack)
    if case.machine.has_memory_limit:
        hosts[1].limit_memory()
    # A hung nvidia-smi or a loader worker can outlive the launcher, and would keep the cgroup busy.
    stack.callback(kill_processes_in, directory)
    case.machine.before(hosts)
    return hosts


def _build_command(case: Case, launcher: str, python: Path) -> list[str]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    counts_gpus = case.machine.counts_gpus if case.machine else case.program == "nccl" and case.gpus is None
    per_node = "gpu" if counts_gpus else case.world_size // case.nodes
    options = [f"--nnodes={case.nodes}", f"--nproc-per-node={per_node}", f"--max-restarts={case.max_restarts}"]
    options += [f"--master-addr={get_address(0) if case.machine else '127.0.0.1'}", f"--master-port={port}"]
    if launcher == TORCHRUN:
        return [str(python), "-m", "torch.distributed.run", *options]
    if case.torch_timeout is None:
        options.append(f"--hang-timeout={case.hang_timeout}")
    if case.machine and case.max_restarts:
        # By default, the job waits ten minutes for a host to replace the broken one.
        options.append("--rdzv-conf=join_timeout=20")
    if case.startup_timeout:
        options.append(f"--hang-startup-timeout={case.startup_timeout}")
    elif case.warning and case.is_hang:
        # Until this expires, the launcher cannot distinguish these jobs from a slow start.
        options.append(f"--hang-startup-timeout={2 * case.hang_timeout}")
    return [script("flodl-tw"), "launch", *options]


def _build_environ(case: Case, launcher: str, python: Path, directory: Path, services: dict) -> dict[str, str]:
    plan = {
        "conditions": case.conditions.split(),
        "ranks": sorted(case.injecting_ranks),
        # A hang follows a few seconds of normal progress.
        "step": 25 if case.is_hang else 5,
        "steps": case.steps,
        # torchrun has no --hang-timeout, so its users set torch's timeout.
        "torch_timeout": case.torch_timeout or (case.hang_timeout if launcher == TORCHRUN else None),
        "record": launcher == TORCHRUN,
        "other_pid": OTHER_PID,
        "services": services,
    }
    environ = BASE | {
        "DIAGNOSIS_PLAN": json.dumps(plan),
        "GLOO_SOCKET_IFNAME": "lo",
        "HF_HUB_OFFLINE": "1",
        "HOME": str(directory),
        "OMP_NUM_THREADS": "1",
        "PYTHON_EXEC": str(python),
    }
    if case.machine:
        environ |= {"GLOO_SOCKET_IFNAME": DATA, **case.machine.environ}
    if case.uses_nccl:
        environ |= library.get_environ(directory, case.gpus or case.world_size // case.nodes)
        tools = (PROGRAMS.with_name("bin"), Path(sys.executable).parent, BASE["PATH"])
        environ["PATH"] = os.pathsep.join(map(str, tools))
        # By default, the watchdog can wait a minute for dumps before it aborts.
        environ["TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"] = "2000"
    # The ranks' environment may provide py-spy.
    environ["PATH"] += f"{os.pathsep}{python.parent}"
    if case.source_directory:
        packages = directory / SITE_PACKAGES if case.is_installed else PROGRAMS
        environ["PYTHONPATH"] = os.pathsep.join(filter(None, [str(packages), environ.get("PYTHONPATH")]))
    return environ


def _read_console(log: Path) -> str:
    """Return a node's output without timestamps and directory names, which could match a cause."""
    text = re.sub(r"[\d-]{10} [\d:]{8} (?=flodl-tw:)", "", log.read_text(errors="replace"))
    return text.replace(str(log.parent), ".").replace(f"{PROGRAMS}/", "")


def _wait(case: Case, launcher: str, processes: list[subprocess.Popen], log: Path, hosts: list[Host]) -> None:
    # torchrun gives ranks 30 s to exit before it prints its summary.
    max_wait_secs = case.max_wait_secs + (30 if launcher == TORCHRUN else 0)
    deadline = time.monotonic() + MAX_RUN_SECS
    while time.monotonic() < deadline and any(process.poll() is None for process in processes):
        broken = log.with_name("broken")
        if hosts and not broken.exists() and len(list(log.parent.glob("waiting-*"))) == case.world_size:
            case.machine.fault(hosts)
            broken.touch()
        if case.cause and any(log.parent.glob("injected-*")):
            secs = REPEATED_WARNING_SECS if find_warnings(case, _read_console(log)) else max_wait_secs
            deadline = min(deadline, time.monotonic() + secs)
        time.sleep(0.1)


def _stop(process: subprocess.Popen) -> None:
    """Stop a launcher that is still running, and its descendants."""
    if process.poll() is not None:
        return
    pids = [process.pid]
    for pid in pids:
        pids.extend(children_of(pid))
    started = {pid: start_ticks(pid) for pid in pids}
    process.terminate()
    with suppress(subprocess.TimeoutExpired):
        process.wait(3)
    kill_all(started)
    process.wait()
