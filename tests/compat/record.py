"""Record a release's interface and stored data in ``data/RELEASE``. Run it from the repository root:

git archive --prefix=release/ RELEASE flodl_tw twisted | tar -x -C DIRECTORY
PYTHONPATH=DIRECTORY/release:. python -P -m tests.compat.record RELEASE
"""

from __future__ import annotations

import dataclasses
import inspect
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from enum import Enum
from pathlib import Path
from typing import Any

from tests.compat import DATA, RELEASES
from tests.compat.api import create_instances, describe_parameters, list_flags, load, to_json
from tests.compat.redaction_cases import list_rows
from tests.compat.scenarios import observe

# Names by module. A star selects every public name that the module defines.
COMMON = {"core.wire": "*", "core.messages": "*", "tap": "makeService"}
NAMES = {
    "19d3281": {**COMMON, "testing": "*", "core.window": "verdict"},
    "b9d6d33": {
        **COMMON,
        "": "ControllerServer ControllerSettings",
        "agent.link": "LinkEnded",
        "cli.main": "main agent_main",
        "controller": "NoWorldError",
        "core.errors": "SettingError WireError",
        "core.round_frames": "CanRestart RoundEnded Ready NewRound Torchrun Advertised UNNEEDED WAITS_SECS",
        "core.run_settings": "RunSettings RoundSettings ForwardSettings AfterRun OnLoss",
        "core.store.wire": "StoreLimits",
        "core.tls": "ServerTls",
        "core.window": "WindowSettings StartMode Phase verdict Standing Formed Failed",
        "core.world": "LaunchSettings WorkerFields RelaySettings",
        "course": "RunEnd",
        "deadlines": "use_monotonic_clock",
        "limits": "*",
        "sockets": "listen",
        "testing": "ClockedController FakeDial FakeEndpoint FakePort FakeTransport HostEndedError SimulatedClient "
        "SimulatedHost make_hello",
        "torchrun.entry": "backend",
    },
    "f0aff18": {
        **dict.fromkeys(("", "testing"), "__all__"),
        **dict.fromkeys(("core.wire.framing", "core.wire.messages", "core.run.settings", "limits"), "*"),
        "cli.main": "main agent_main",
        "core.wire.extensions": "CanRestart RoundEnded Ready Departing NewRound Torchrun Advertised UNNEEDED",
        "core.wire.negotiation": "Feature JoinOptions",
        "net.sockets": "listen",
        "tap": "makeService",
        "torchrun.entry": "backend",
        "util.timers": "use_monotonic_clock",
    },
}
NAMES["39431cf"] = NAMES["f0aff18"] | {
    "core.wire.extensions": NAMES["f0aff18"]["core.wire.extensions"] + " RollCall Present StallReported"
}
NAMES["c26de51e"] = NAMES["39431cf"] | {
    "core.wire.extensions": NAMES["39431cf"]["core.wire.extensions"] + " GpuWarning CheckHost Checked"
}
COMMANDS = {
    "19d3281": "join run status start abort rehearse token",
    "b9d6d33": "join run status events runs wait start abort restart rehearse replay token tunnel",
    "f0aff18": "launch join run status events stacks logs runs wait start abort restart exclude include rehearse "
    "replay token tunnel",
}
COMMANDS["39431cf"] = COMMANDS["f0aff18"] + " report"
COMMANDS["c26de51e"] = COMMANDS["39431cf"] + " controller"
ENUMS = {
    "b9d6d33": "core.refusals:RefusalCode core.ends:ConnectionEnd core.ends:ForwardEnd core.ends:LinkEnd",
    "f0aff18": "core.wire.refusals:RefusalCode core.close_reasons:DropReason :FailureKind",
}
ENUMS["39431cf"] = ENUMS["f0aff18"]
ENUMS["c26de51e"] = ENUMS["39431cf"] + " core.wire.features:Feature core.wire.host_changes:ChangeKind"
STATE_PORT = 29517
CLI = (
    sys.executable,
    "-c",
    "import socket; socket.gethostname = lambda: 'old-host';import sys, flodl_tw.cli.main as cli; sys.exit(cli.main())",
)
LAUNCH = f"launch --rdzv-endpoint 127.0.0.1:{STATE_PORT} --rdzv-id old-job"
JOB_SCRIPT = """\
import os
print("training")
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    raise ValueError("bad batch")
"""
LONG_JOB_SCRIPT = """\
import os, time
if int(os.environ["TORCHELASTIC_RESTART_COUNT"]) < 4:
    raise ValueError("bad batch")
time.sleep(60)
"""
# Counts collectives as torch does, until it hangs. Rank 0 fails when the file `fail` appears.
HANGING_SCRIPT = """\
import os, pathlib, sys, time, types
class Group:
    _device_types = ()
    def _get_sequence_number_for_group(self):
        return 1
world = types.SimpleNamespace(pg_names={Group(): "0"}, pg_group_ranks={})
sys.modules["torch.distributed.distributed_c10d"] = types.SimpleNamespace(_world=world)
pathlib.Path("started" + os.environ["RANK"]).touch()
while not (os.environ["RANK"] == "0" and os.path.exists("fail")): time.sleep(0.1)
raise RuntimeError("CUDA error: unspecified launch failure")
"""


def describe(path: str) -> Iterator[tuple[str, dict[str, Any]]]:
    value = load(path)
    if inspect.isroutine(value):
        yield path, {"parameters": describe_parameters(value)}
    elif not inspect.isclass(value):
        yield path, {} if to_json(value) == "<object>" else {"value": to_json(value)}
    else:
        entry: dict[str, Any] = {}
        if inspect.isfunction(value.__init__) and not issubclass(value, Enum):
            entry["parameters"] = describe_parameters(value)
        if dataclasses.is_dataclass(value):
            entry["fields"] = [field.name for field in dataclasses.fields(value)]
        if issubclass(value, Exception):
            entry["base"] = next(base.__name__ for base in value.__mro__ if base.__module__ == "builtins")
        yield path, entry
        members = {name for base in value.__mro__ if base.__module__.startswith("flodl_tw") for name in vars(base)}
        for name in sorted(members - set(entry.get("fields", ()))):
            if not name.startswith("_"):
                yield from describe(f"{path}.{name}")


def describe_api(release: str) -> Iterator[tuple[str, dict[str, Any]]]:
    for module, names in NAMES[release].items():
        source = inspect.getsource(load(f"{module}:"))
        defined = re.findall(r"^(?:def |class |(?=\w+(?:: Final.*)? = ))([A-Za-z]\w*)", source, re.MULTILINE)
        for name in defined if names == "*" else load(f"{module}:__all__") if names == "__all__" else names.split():
            yield from describe(f"{module}:{name}")


def record_state(target: Path) -> None:
    """Complete one run on a controller that generates its token, and copy its state directory."""
    # The bind stays on loopback, but is treated as public so that 19d3281 generates a token too.
    program = (
        "import socket; socket.gethostname = lambda: 'old-host';"
        "import sys, flodl_tw.sockets as s; f = s.bound_to_loopback;"
        "setattr(sys.modules[f.__module__], f.__name__, lambda bound: False);"
        "from twisted.scripts.twistd import run; run()"
    )
    options = f"--interface 127.0.0.1 --port {STATE_PORT} --port-file port --state-dir state --target-ranks 1"
    argv = [sys.executable, "-c", program, "-n", "flodl-controller", *options.split()]
    with tempfile.TemporaryDirectory() as directory, subprocess.Popen(argv, cwd=directory) as process:
        try:
            while not Path(directory, "port").exists() and process.poll() is None:
                time.sleep(0.05)
            (token,) = Path(directory).glob("state/*/token")
            client = load("testing:ClockedController")().dial(token=bytes.fromhex(token.read_text())).talk
            with socket.create_connection(("127.0.0.1", STATE_PORT), 10) as connection:
                connection.sendall(client.hello(load("testing:make_hello")()))
                while client.envelope is None and (data := connection.recv(65536)):
                    client.feed(data)
                connection.sendall(client.exited(0))
            process.wait(10)
        finally:
            process.kill()
        shutil.copytree(Path(directory, "state"), target)


@contextmanager
def start_command(directory: Path, arguments: str, **variables: str) -> Iterator[subprocess.Popen[bytes]]:
    environ = os.environ | {"XDG_STATE_HOME": str(directory), **variables}
    with subprocess.Popen([*CLI, *arguments.split()], cwd=directory, env=environ) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 30
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError("the release did not reach the state to record")
        time.sleep(0.02)


def copy_jobs(directory: Path, target: Path) -> None:
    """Copy the job directory and the output of ``report --json``."""
    shutil.copytree(directory / "flodl-tw" / "jobs", target / "jobs")
    argv = [*CLI, "report", "--json", "--state-dir", str(directory / "flodl-tw")]
    (target / "report.json").write_bytes(subprocess.check_output(argv))


def record_job(target: Path, program: str = "train.py") -> None:
    """Record a job that crashes once, or a command that fails because ``program`` is something else."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "train.py").write_text(JOB_SCRIPT)
        with start_command(directory, f"{LAUNCH} --max-restarts 1 {program}") as process:
            process.wait(60)
        copy_jobs(directory, target)


def record_updated_job(target: Path) -> None:
    """Record a job that is killed after it has saved an update of its report."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "train.py").write_text(LONG_JOB_SCRIPT)

        def has_update() -> bool:
            updates = (json.loads(path.read_text()) for path in directory.glob("**/*.update"))
            return any(update["kept"]["rounds"] >= 4 for update in updates)

        with start_command(directory, f"{LAUNCH} --max-restarts 4 --restart-backoff 0 train.py"):
            wait_until(has_update)
        copy_jobs(directory, target)


def record_run(target: Path, *, is_hang: bool) -> None:
    """Copy the run record of a hung round, or of a run that waits for a frozen host's check before it fails."""
    options = "--hang-timeout 3 --hang-startup-timeout 5 --max-restarts 1 --restart-backoff 60" if is_hang else ""
    token = {"FLODL_JOIN_TOKEN": "0f" * 16}
    key = '"first_failure":{' if is_hang else '"final_failure":{'
    with tempfile.TemporaryDirectory() as name, ExitStack() as stack:
        directory = Path(name)
        (directory / "train.py").write_text(HANGING_SCRIPT)
        controller = (
            f"controller --interface 127.0.0.1 --port {STATE_PORT} --port-file port --state-dir state "
            f"--min-rank-start 2 --target-ranks 2 --resume-timeout 10m {options}"
        )
        stack.enter_context(start_command(directory, controller, **token))
        wait_until((directory / "port").exists)
        for rank in range(2):
            join = f"join 127.0.0.1:{STATE_PORT} --host node-{rank} --node-rank {rank} --nproc 1 --master-addr rank0"
            agent = stack.enter_context(start_command(directory, f"{join} -- {sys.executable} train.py", **token))
        wait_until(lambda: len(list(directory.glob("started*"))) == 2)
        if not is_hang:
            agent.send_signal(signal.SIGSTOP)
            (directory / "fail").touch()
        (record,) = directory.glob("state/*/record.jsonl")
        wait_until(lambda: key in record.read_text())
        target.parent.mkdir(exist_ok=True)
        shutil.copyfile(record, target)


def write_entries(path: Path, entries: dict[str, Any]) -> None:
    lines = ",\n".join(f"{json.dumps(key)}: {json.dumps(value)}" for key, value in entries.items())
    path.write_text(f"{{\n{lines}\n}}\n")


def main(release: str) -> None:
    if Path(load(":__file__")).is_relative_to(DATA.parents[2]):
        sys.exit("flodl_tw was imported from the working tree; put the extracted release first in PYTHONPATH")
    target = DATA / release
    target.mkdir(exist_ok=True)
    write_entries(target / "api.json", dict(describe_api(release)))
    attributes = {
        name: [key for key in vars(value) if re.fullmatch("[a-z][a-z_]*", key)]
        for name, value in create_instances().items()
    }
    write_entries(target / "attributes.json", attributes)
    commands = ["flodl-controller", "flodl-tw", *(f"flodl-tw {name}" for name in COMMANDS[release].split())]
    entry_point = "cli:main" if release == "19d3281" else "cli.main:main"
    write_entries(target / "flags.json", {command: list_flags(command, entry_point) for command in commands})
    if not (target / "state").exists():
        record_state(target / "state")
    if "report" in COMMANDS[release] and not (target / "jobs").exists():
        record_job(target)
    if release in RELEASES[RELEASES.index("39431cf") :]:
        write_entries(target / "secrets.json", dict(list_rows()))
    if release in RELEASES[RELEASES.index("c26de51e") :] and not (target / "records").exists():
        record_job(target / "failed-command", "--nnodes many train.py")
        record_updated_job(target / "updated-job")
        record_run(target / "records" / "hang.jsonl", is_hang=True)
        record_run(target / "records" / "final-failure.jsonl", is_hang=False)
    if release != "19d3281":
        topics, log = observe(release)
        (target / "observations.json").write_text(json.dumps(topics, default=sorted, indent=1) + "\n")
        (target / "events.jsonl").write_text(log)
        codes = {path.partition(":")[2]: to_json(list(load(path))) for path in ENUMS[release].split()}
        source = "".join(path.read_text() for path in Path(load(":__file__")).parent.rglob("*.py"))
        codes["environment"] = sorted(set(re.findall(r'"((?:FLODL|TORCHELASTIC)_[A-Z_]*[A-Z])"', source)))
        write_entries(target / "codes.json", codes)


if __name__ == "__main__":
    main(sys.argv[1])
