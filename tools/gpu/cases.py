"""The cases. Each check returns a few words about the right result, or raises WrongResultError."""

from __future__ import annotations

import re
import shutil
from collections.abc import Callable, Collection
from dataclasses import dataclass
from enum import Enum
from functools import partial
from typing import Any

from tools.gpu.job import Job, Workspace, require
from tools.gpu.machine import HOSTS, ROOT, Machine

HANG_TIMEOUT_SECS = 8
TIMEOUTS = f"--hang-timeout={HANG_TIMEOUT_SECS} --hang-startup-timeout=120"
MAX_DELAY_SECS = 6
"""A hang may last this much longer than the timeout. Its last signs of work delay it, and so does reading stacks."""
FAULTY_RANK = 1
FILLED_SHARE = 0.9
"""The part of the free memory that a full job takes. The rest is for CUDA's contexts and NCCL's buffers."""
STOP_STEP = 17
QUICK_ABORT = {"TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC": "500"}
"""torch would otherwise wait a minute for its flight recorder before it ends a rank."""
WEIGHTS = r"weights of rank \d: \w+"


class StandIn(Enum):
    GLOO = "Gloo"
    SIMULATED = "simulated device"
    OLD_TORCH = "simulated device, oldest torch"


@dataclass(frozen=True)
class Case:
    area: str
    name: str
    check: Callable[[Workspace], str]
    stand_in: StandIn
    packages: tuple[str, ...] = ()
    needs_pair_streams: bool = False
    """Whether a later operation must be able to overtake a receive, which torch 2.15 has ended."""
    runs_alone: bool = False

    @property
    def id(self) -> str:
        return f"{self.area}-{self.name}"

    def find_obstacle(self, machine: Machine) -> str:
        """Return why the case cannot run on a machine, or an empty string."""
        if missing := [name for name in self.packages if name not in machine.versions]:
            return f"{' and '.join(missing)} not installed"
        if self.needs_pair_streams and machine.torch_version >= (2, 15):
            return "needs torch 2.14 or older"
        return ""


def require_success(job: Job, launcher: str = "flodl-tw") -> None:
    require(job.statuses == [0] * HOSTS, f"{launcher} exited with {job.statuses}")


def read_failed_round(job: Job) -> dict[str, Any]:
    """Return the only round of a job that must have failed, without a fault of the machine."""
    require(0 not in job.statuses, f"flodl-tw exited with {job.statuses}")
    [failed] = job.read_report()["rounds"]
    require(failed["kind"] != "host-fault", f"the machine is blamed: {failed['cause']}")
    return failed


def require_in_cause(failed: dict[str, Any], patterns: Collection[str]) -> None:
    text = "\n".join(failed["cause_lines"])
    for pattern in patterns:
        require(re.search(pattern, text), f"the summary lacks {pattern!r}: {failed['cause']}")


def read_reference(workspace: Workspace, program: list[str], pattern: str = WEIGHTS) -> list[str]:
    """Return the weights with which an undisturbed program ends under torchrun."""
    job = workspace.run(program, uses_torchrun=True)
    require_success(job, "torchrun")
    require(job.find_all(pattern), "the program printed no weights under torchrun")
    return job.find_all(pattern)


def check_cluster(workspace: Workspace) -> str:
    """Run the command of "Check your cluster" in the manual."""
    has_gpu = workspace.machine.device == "cuda"
    program = [str(ROOT / "examples/train.py"), f"--device={workspace.machine.device}"]
    pattern = r"learned weights .*"
    expected = read_reference(workspace, [*program, "--checkpoint=reference.pt"], pattern)

    options = f"--nproc-per-node={'gpu' if has_gpu else 1} --max-restarts=2 --hang-timeout=20 --warm-restart"
    job = workspace.run([*program, "--crash-at=30", "--hang-at=60"], options)
    require_success(job)
    blamed = [each["rank"] for each in job.read_report()["rounds"]]
    require(blamed == [1, 0, None], f"the rounds blame the ranks {blamed}")
    require(job.find_all(pattern) == expected, f"{job.find_all(pattern)} instead of {expected}")
    return "torchrun's weights after a crash and a hang"


def check_training(name: str, workspace: Workspace) -> str:
    program = ["training.py", name]
    expected = read_reference(workspace, program)
    job = workspace.run(program, TIMEOUTS)
    require_success(job)
    require(job.find_all(WEIGHTS) == expected, "the weights differ from torchrun's")
    return "torchrun's weights"


def check_crash(name: str, patterns: Collection[str], workspace: Workspace) -> str:
    job = workspace.run(["faults.py", name], variables=QUICK_ABORT)
    failed = read_failed_round(job)
    require(failed["rank"] == FAULTY_RANK, f"rank {failed['rank']} is blamed: {failed['cause']}")
    require_in_cause(failed, patterns)
    return f"rank {FAULTY_RANK} and the cause"


def check_duplicate_gpu(workspace: Workspace) -> str:
    failed = read_failed_round(workspace.run(["faults.py", "none"], has_own_gpu=False))
    require_in_cause(failed, ["Duplicate GPU|the same GPU"])
    return "the cause"


def check_hang(name: str, suspects: Collection[int | None], patterns: Collection[str], workspace: Workspace) -> str:
    job = workspace.run(["faults.py", name], TIMEOUTS)
    require(job.find_all("fault begins"), "the job ended before its fault")
    failed = read_failed_round(job)
    require(failed["kind"] == "hang", f"the job did not hang: {failed['cause']}")
    require(failed["rank"] in suspects, f"the suspect is rank {failed['rank']}: {failed['cause']}")
    require_in_cause(failed, [r"for \d+ s \(--hang-timeout\)", *patterns])

    secs = int(re.search(r"for (\d+) s", failed["cause_lines"][0])[1])
    require(secs <= HANG_TIMEOUT_SECS + MAX_DELAY_SECS, f"the hang lasted {secs} s")
    return f"{'no suspect' if failed['rank'] is None else 'the rank'} after {secs} s"


def check_different_sizes(workspace: Workspace) -> str:
    """Accept either outcome. NCCL's sockets raise an error, whereas its transports within a host hang."""
    failed = read_failed_round(workspace.run(["faults.py", "different-sizes"], TIMEOUTS, variables=QUICK_ABORT))
    if failed["kind"] == "hang":
        require(failed["rank"] in (FAULTY_RANK, None), f"the suspect is rank {failed['rank']}: {failed['cause']}")
        require_in_cause(failed, ["different collectives"])
        return "a hang in different collectives"

    require_in_cause(failed, ["^the ranks issued mismatched collectives", "may not have caused it"])
    if workspace.machine.torch_version < (2, 15):
        require_in_cause(failed, [r"receiving \d+ bytes instead of"])
    return "NCCL's error, and no suspect"


def check_pause(name: str, workspace: Workspace) -> str:
    job = workspace.run(["pauses.py", name], TIMEOUTS)
    require_success(job)
    secs = job.read_report()["longest_pause_secs"]
    require(secs > HANG_TIMEOUT_SECS, f"the pause of {secs} s was too short to show anything")
    return f"survived a pause of {secs:.0f} s"


def check_compilation(workspace: Workspace) -> str:
    # The report counts a compilation as startup, not as a pause.
    require_success(workspace.run(["pauses.py", "compilation"], TIMEOUTS))
    return "not stopped"


def check_graph_steps(workspace: Workspace) -> str:
    job = workspace.run(["pauses.py", "graph-steps"], TIMEOUTS)
    require_success(job)
    secs = job.read_report()["longest_pause_secs"]
    require(secs < HANG_TIMEOUT_SECS, f"the steps did not end a pause of {secs} s")
    return "its steps are progress"


def check_capture(workspace: Workspace) -> str:
    with workspace.start(["pauses.py", "capture"], TIMEOUTS) as job:
        job.wait_for("capture begins", HOSTS)
        stacks = job.run_command("stacks")
        (workspace.directory / "continue").touch()
        job.wait()
    require_success(job)
    require("wait_for_stacks" in stacks, "the stacks were not read during the capture")
    return "the graph works"


def check_restarts(workspace: Workspace, *, is_warm: bool) -> str:
    machine = workspace.machine
    size = round(FILLED_SHARE * machine.free_bytes / machine.ranks_per_gpu)
    options = f"--max-restarts=2 --restart-backoff=0 {'--warm-restart' if is_warm else ''}"
    with workspace.start(["full_memory.py", str(size)], options, variables={"LOGLEVEL": "INFO"}) as job:
        job.wait_for("the fork server is ready" if is_warm else "memory is full", HOSTS)
        (workspace.directory / "continue").touch()
        job.wait()
    require_success(job)

    # A round that ran out of memory would lack its lines.
    starts = job.find_all(r"round (\d): memory is full after a (\w+) start")
    later = "warm" if is_warm else "cold"
    require(starts == sorted([("0", "cold"), ("1", later), ("2", later)] * HOSTS), f"the rounds started as {starts}")
    return f"2 restarts with {size * machine.ranks_per_gpu >> 30} GiB of a GPU in use"


def check_trainer(name: str, workspace: Workspace) -> str:
    program = ["trainer.py", name]
    expected = read_reference(workspace, program)
    shutil.rmtree(workspace.directory / "out")

    options = "--auto-resume --max-restarts=1 --restart-backoff=0"
    with workspace.start(program, options, variables={"STOP_STEP": str(STOP_STEP)}) as stopped:
        stopped.wait_for("waiting for the stop", HOSTS)
        stopped.terminate()
        stopped.wait()
    require(len(stopped.read_report()["rounds"]) == 2, "the kill did not restart the job")
    require(0 not in stopped.statuses, f"the stopped job exited with {stopped.statuses}")

    resumed = workspace.run(program, options)
    require_success(resumed)
    steps = resumed.find_all(r"training from step (\d+)")
    require(min(map(int, steps)) >= STOP_STEP, f"the stop did not save: the job resumed from step {steps[0]}")
    require(resumed.find_all(WEIGHTS) == expected, "the weights differ from the undisturbed ones")
    return "the undisturbed weights"


def create_training(name: str, *packages: str) -> Case:
    return Case("training", name, partial(check_training, name), StandIn.GLOO, packages)


def create_crash(name: str, *patterns: str) -> Case:
    return Case("crash", name, partial(check_crash, name, patterns), StandIn.SIMULATED)


def create_hang(
    name: str, suspects: set[int | None], *patterns: str, stand_in: StandIn = StandIn.SIMULATED, **settings: bool
) -> Case:
    return Case("hang", name, partial(check_hang, name, suspects, patterns), stand_in, **settings)


def create_pause(name: str, stand_in: StandIn = StandIn.SIMULATED, **settings: bool) -> Case:
    return Case("pause", name, partial(check_pause, name), stand_in, **settings)


def create_trainer(name: str, *packages: str, stand_in: StandIn = StandIn.GLOO) -> Case:
    return Case("trainer", name, partial(check_trainer, name), stand_in, ("transformers", "accelerate", *packages))


LATE = "CUDA_LAUNCH_BLOCKING=1"
CASES = (
    create_trainer("bfloat16"),
    create_trainer("float16", stand_in=StandIn.SIMULATED),
    create_trainer("fused"),
    create_trainer("lora", "peft"),
    create_trainer("fsdp"),
    Case("training", "cluster-check", check_cluster, StandIn.GLOO),
    create_training("compile"),
    create_training("lightning", "lightning"),
    create_training("fsdp2"),
    create_training("ddp"),
    Case("pause", "compilation", check_compilation, StandIn.GLOO),
    create_pause("evaluation"),
    create_pause("save-after-receive", StandIn.OLD_TORCH, needs_pair_streams=True),
    Case("pause", "graph-steps", check_graph_steps, StandIn.SIMULATED),
    Case("pause", "capture", check_capture, StandIn.SIMULATED),
    create_hang("sleep", {FAULTY_RANK}, r"time\.sleep"),
    create_hang("stopped-rank", {FAULTY_RANK}, "is stopped"),
    create_hang("loader-worker", {FAULTY_RANK}, "__getitem__"),
    create_hang("skipped-collective", {FAULTY_RANK, None}, "different collectives", stand_in=StandIn.OLD_TORCH),
    Case("hang", "different-sizes", check_different_sizes, StandIn.SIMULATED),
    create_hang("long-kernel", {FAULTY_RANK, None}, "waiting for the GPU"),
    create_hang("overtaken-receive", {FAULTY_RANK}, "recv", stand_in=StandIn.OLD_TORCH, needs_pair_streams=True),
    create_hang("graph-replay", {FAULTY_RANK, None}, r"time\.sleep", "waiting for the GPU"),
    create_hang("destroy-group", {None}, "destroy_process_group"),
    create_crash("nccl-timeout", r"time\.sleep", "(?i)timeout|timed out"),
    create_crash("exception", "ValueError: bad batch"),
    create_crash("out-of-memory", "out of memory"),
    create_crash("device-assert", "device-side assert `.+` failed", LATE),
    create_crash("illegal-access", "illegal memory access", LATE),
    create_crash("sigkill", "SIGKILL"),
    create_crash("invalid-device", "invalid device"),
    Case("crash", "duplicate-gpu", check_duplicate_gpu, StandIn.SIMULATED),
    create_pause("long-batches", runs_alone=True),
    Case("restart", "warm", partial(check_restarts, is_warm=True), StandIn.SIMULATED, runs_alone=True),
    Case("restart", "cold", partial(check_restarts, is_warm=False), StandIn.SIMULATED, runs_alone=True),
)
"""The slowest come first, so that they do not finish alone."""
