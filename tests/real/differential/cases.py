"""The dimensions along which jobs vary, and the seeded choice of their combinations.

Text may contain ``{port}``, ``{node}``, ``{nodes}``, ``{dir}`` (the node's working directory) and ``{python}``.
"""

from __future__ import annotations

import random
from collections import Counter
from dataclasses import dataclass

DEFAULT_SEED = "0"
DEFAULT_COUNT = 13
"""The number of cases for each torch release."""

C10D = "--rdzv-backend c10d --rdzv-endpoint 127.0.0.1:{port} --rdzv-id job-7"
RENDEZVOUS = {
    "default": "",
    "standalone": "--standalone --nnodes=1",
    "port": "--master_port {port}",
    "c10d": f"{C10D} --nnode 1:1",
    "two static": "--nnodes 2 --node_rank {node} --master-addr 127.0.0.1 --master-port={port}",
    "two c10d": f"{C10D} --nnodes 2 --local-addr 127.0.0.1",
    "two kubeflow": "",
}
KUBEFLOW = {
    **{"PET_NNODES": "2", "PET_NODE_RANK": "{node}", "PET_MASTER_ADDR": "127.0.0.1", "PET_MASTER_PORT": "{port}"},
    **{"RANK": "{node}", "WORLD_SIZE": "2", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "{port}"},
    **{"KUBERNETES_SERVICE_HOST": "127.0.0.1", "JOB_COMPLETION_INDEX": "{node}"},
}
RANKS = {
    "one": "",
    "two": "--nproc_per_node=2 --role trainer",
    "three": "--nproc-per 3 --monitor-interval 0.05",
    "virtual": "--nproc-per-node 2 --virtual-local-rank",
}
LOGS = {
    "console": "",
    "tee": "--tee 3 --log-dir logs",
    "redirects": "-r 0:1,1:2 --log_dir=logs",
    "tee and redirects": "-r3 -t 1",
    "filter": "--local-ranks-filter 0",
    "log directory": "--log-dir logs",
}
TEE_LOGS = ("tee", "tee and redirects")
PROGRAMS = {
    "script": "recorder.py",
    "module": "-m recorder",
    "run path": "--run-path {dir}/recorder.py",
    "executable": "--no-python ./recorder.py",
    "env": "--no-python env WRAPPED=1 {python} -X utf8 recorder.py",
    "isolated": "--no_python {python} -I recorder.py",
    "shell": "--no-python bash wrapper.sh",
    "shell with trap": "--no-python sh trap.sh",
    "shell with path": "--no-python sh path.sh",
}
SHELL_PROGRAMS = ("shell", "shell with trap")
"""The programs in which a shell stays the rank's parent."""
SCRIPTS = {
    "wrapper.sh": '{python} recorder.py "$@"\nexit $?\n',
    "trap.sh": 'trap : TERM\n{python} recorder.py "$@"\nexit $?\n',
    "path.sh": 'export PYTHONPATH="$PYTHONPATH:/src"\nexec {python} recorder.py "$@"\n',
    "site/sitecustomize.py": "import os\nos.environ['SITE_SAW'] = os.environ['PYTHONPATH']\n",
}
ARGUMENTS = {
    "none": (),
    "options": ("--nnodes", "5", "-m", "--token", "x", "-h"),
    "separators": ("--", "a b", "", "--", "-"),
    "macros": ("--rank=${local_rank}", "$local_rank", "$$HOME", "${other}", "100$"),
    "odd bytes": ("caf\u00e9", "\udcff\udcfe", "line\nbreak", "'\"\\"),
}
SLURM_JOB = {
    **{"SLURM_JOB_ID": "41", "SLURM_JOB_NODELIST": "localhost", "SLURMD_NODENAME": "localhost"},
    **{
        "SLURM_NNODES": "{nodes}",
        "SLURM_NTASKS": "{nodes}",
        "SLURM_NPROCS": "{nodes}",
        "SLURM_TASKS_PER_NODE": "1(x{nodes})",
    },
    **{"SLURM_PROCID": "{node}", "SLURM_NODEID": "{node}", "SLURM_LOCALID": "0", "SLURM_GTIDS": "{node}"},
}
SCHEDULERS = {
    "none": {},
    "sbatch": SLURM_JOB,
    "srun": {
        **SLURM_JOB,
        **{"SLURM_STEP_ID": "0", "SLURM_STEP_NODELIST": "localhost", "SLURM_STEP_TASKS_PER_NODE": "1(x{nodes})"},
        **{"SLURM_STEP_NUM_NODES": "{nodes}", "SLURM_STEP_NUM_TASKS": "{nodes}", "PMIX_RANK": "{node}"},
    },
    "mpirun": {
        **{"OMPI_COMM_WORLD_RANK": "{node}", "OMPI_COMM_WORLD_SIZE": "{nodes}", "OMPI_COMM_WORLD_LOCAL_RANK": "0"},
        **{"OMPI_MCA_btl": "tcp", "OMPI_MCA_ess_base_vpid": "{node}", "PMIX_NAMESPACE": "7", "PMIX_MCA_gds": "hash"},
    },
    "other MPI": {
        **{"PMI_RANK": "{node}", "PMI_SIZE": "{nodes}", "MPI_LOCALRANKID": "0", "MV2_COMM_WORLD_RANK": "{node}"},
        **{"PALS_RANKID": "{node}", "JSM_NAMESPACE_RANK": "{node}", "FLUX_TASK_RANK": "{node}", "ALPS_APP_PE": "0"},
    },
    "platform": {
        **{"NODE_RANK": "{node}", "RANK": "9", "LOCAL_RANK": "9", "WORLD_SIZE": "64", "GROUP_RANK": "9"},
        **{"MASTER_ADDR": "localhost", "MASTER_PORT": "1", "ROLE_NAME": "outer", "LOCAL_WORLD_SIZE": "8"},
    },
    "systemd": {
        **{"NOTIFY_SOCKET": "{dir}/notify", "WATCHDOG_USEC": "30000000", "INVOCATION_ID": "5f"},
        **{"LISTEN_FDS": "1", "LISTEN_PID": "1"},
    },
}
GPU_MASKS = {
    "none": {},
    "cuda": {"CUDA_VISIBLE_DEVICES": "5,3,1"},
    "uuid": {"CUDA_VISIBLE_DEVICES": "GPU-aa,GPU-bb,GPU-cc", "CUDA_DEVICE_ORDER": "FASTEST_FIRST"},
    "hip": {"HIP_VISIBLE_DEVICES": "2,1,0", "GPU_DEVICE_ORDINAL": "0,1,2"},
    "rocr": {"ROCR_VISIBLE_DEVICES": "6,7,4"},
    "hidden": {"CUDA_VISIBLE_DEVICES": ""},
}
PYTHON_SETTINGS = {
    "none": {},
    "path": {"PYTHONPATH": ":/missing:relative:", "PYTHONHASHSEED": "7", "PYTHONUNBUFFERED": ""},
    "empty path": {"PYTHONPATH": "", "PYTHONIOENCODING": "latin-1"},
    "sitecustomize": {"PYTHONPATH": "{dir}/site", "PYTHONWARNINGS": "ignore"},
    "faulthandler": {"PYTHONFAULTHANDLER": "1", "PYTHONUTF8": "1"},
    "no probe": {"FLODL_TW_NO_PROBE": "1"},
}
VARIABLES = {
    "none": {},
    "C locale": {"LC_ALL": "C", "TZ": "Asia/Tokyo"},
    "odd bytes": {
        "LANG": "C.UTF-8",
        "BYTES": "\udcff\u00e9",
        "a.b-c": "=\n",
        "EMPTY": "",
        "BASH_FUNC_f%%": "() { :\n}",
    },
    "tuning": {"OMP_NUM_THREADS": "3", "TORCH_NCCL_ASYNC_ERROR_HANDLING": "0", "NCCL_SOCKET_IFNAME": "lo"},
    "torchelastic": {
        **{"TORCHELASTIC_CUSTOM": "1", "TORCHELASTIC_RUN_ID": "outer", "TORCHELASTIC_RESTART_COUNT": "5"},
        **{"TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": "<${rank} ${role_name}> ", "PAGER": "less"},
    },
}
OUTPUTS = {
    "text": (),
    "binary": (b"@\xff\xfe\x00\x1b[1m", b"@caf\xc3\xa9"),
    "progress bar": (b"@10%\r@20%\r@30%", b"@dos\r"),
    "unfinished": (),
}
"""Extra lines of output. ``@`` becomes a tag that identifies the rank and the stream."""
SIGNALS = ("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGKILL")
FAILURES = ("exit 3", "killed", "exception", "recorded exception")
DIMENSIONS = {
    "ending": ("success", "children", "restart", *FAILURES, *SIGNALS),
    "rendezvous": RENDEZVOUS,
    "program": PROGRAMS,
    "ranks": RANKS,
    "logs": LOGS,
    "arguments": ARGUMENTS,
    "scheduler": SCHEDULERS,
    "gpus": GPU_MASKS,
    "python": PYTHON_SETTINGS,
    "variables": VARIABLES,
    "state": ("default", "nohup", "background", "ignored signals", "blocked signals", "limits", "descriptors"),
    "stdin": ("null", "pipe", "file", "closed", "terminal"),
    "stdout": ("pipe", "file", "terminal", "merged pipe", "merged file"),
    "output": OUTPUTS,
}
"""A job that ends with a signal's name sends that signal to each launcher."""
COMBINATIONS = (
    {"ending": "SIGTERM", "program": "shell with trap", "rendezvous": "two c10d", "ranks": "one"},
    {"ending": "SIGINT", "program": "shell", "state": "default", "stdout": "terminal", "logs": "console"},
    {"ending": "SIGHUP", "state": "nohup", "program": "script", "python": "empty path"},
    {"ending": "SIGQUIT", "program": "shell with trap", "state": "limits", "python": "no probe"},
    {"ending": "exit 3", "rendezvous": "two static", "scheduler": "platform", "ranks": "one"},
    {"ending": "success", "program": "run path", "ranks": "one", "stdin": "pipe", "python": "no probe"},
    {"ending": "restart", "logs": "tee", "output": "progress bar", "ranks": "two", "stdout": "pipe"},
    {"ending": "children", "rendezvous": "two kubeflow", "program": "shell with path", "python": "none"},
    {"ending": "killed", "logs": "tee and redirects", "output": "unfinished", "ranks": "one", "stdout": "file"},
    {"ending": "recorded exception", "rendezvous": "two static", "program": "isolated", "python": "path"},
    {"ending": "exception", "logs": "console", "output": "unfinished", "ranks": "one", "stdout": "pipe"},
    {"ending": "SIGUSR1", "ranks": "virtual", "gpus": "rocr"},
    {"ending": "SIGKILL", "program": "executable", "rendezvous": "c10d"},
)
"""Values that matter in combination. The seed chooses the other values of these cases, and all further cases."""


@dataclass(frozen=True)
class Case:
    is_oldest: bool
    ending: str | None = None
    rendezvous: str | None = None
    program: str | None = None
    ranks: str | None = None
    logs: str | None = None
    arguments: str | None = None
    scheduler: str | None = None
    gpus: str | None = None
    python: str | None = None
    variables: str | None = None
    state: str | None = None
    stdin: str | None = None
    stdout: str | None = None
    output: str | None = None

    @property
    def nodes(self):
        return 2 if (self.rendezvous or "").startswith("two") else 1

    @property
    def is_merged(self):
        return self.stdout in ("terminal", "merged pipe", "merged file")

    @property
    def ignored_signals(self):
        ignored = {"nohup": "SIGHUP", "background": "SIGINT SIGQUIT", "ignored signals": "SIGUSR2 SIGTSTP SIGPIPE"}
        return ignored.get(self.state, "").split()

    @property
    def is_valid(self):
        """Whether torchrun accepts the values chosen so far, and runs them with a repeatable result."""
        has_fixed_order = self.rendezvous != "two c10d"
        conflicts = (
            # The oldest torchrun lacks this option, and its default port may be in use.
            self.is_oldest and (self.ranks == "virtual" or self.rendezvous == "default"),
            self.ranks == "virtual" and self.gpus == "hidden",
            # The surviving node of torchrun races with the one that fails.
            self.nodes == 2 and self.ending == "restart",
            not has_fixed_order and self.ending in FAILURES,
            # One node's exit could stop the other with SIGTERM before it has handled another signal.
            self.nodes == 2 and self.ending in SIGNALS and self.ending != "SIGTERM",
            # torchrun's ranks would keep running, and launch's would use up the grace period.
            self.ending == "SIGKILL" and self.program == "shell with trap",
            not has_fixed_order and self.scheduler == "srun",
            self.rendezvous == "two kubeflow" and self.scheduler == "platform",
            # A launcher that is killed loses the output that it has not copied yet.
            self.ending in ("SIGKILL", "SIGUSR1") and self.logs in TEE_LOGS,
            self.ending == "SIGKILL" and self.output == "unfinished",
            # Other output would continue the line.
            self.output == "unfinished" and (self.ranks not in (None, "one") or self.ending == "restart"),
            # Each of these ranks imports torch, and multiprocessing stops them in its own way.
            self.program == "run path" and self.nodes == 2,
            self.program == "run path" and (self.ranks not in (None, "one") or self.ending not in (None, "success")),
        )
        return not any(conflicts)


def generate_cases(seed, count, *, is_oldest):
    """Return ``count`` cases. Each takes the values that have been used least, so that few cases cover all of them."""
    rng, cases = random.Random(f"{seed} {is_oldest}"), []
    combinations = [values for values in COMBINATIONS if Case(is_oldest, **values).is_valid]
    planned = [dict(values) for values in (*combinations, *[{}] * count)[:count]]
    uses = Counter(item for values in planned for item in values.items())
    for values in planned:
        for dimension, choices in DIMENSIONS.items():
            if dimension not in values:
                valid = [value for value in choices if Case(is_oldest, **values, **{dimension: value}).is_valid]
                values[dimension] = min(valid, key=lambda value: (uses[dimension, value], rng.random()))
                uses[dimension, values[dimension]] += 1
        cases.append(Case(is_oldest, **values))
    return cases
