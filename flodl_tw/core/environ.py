"""Environment variables that are reserved, or that ranks must not inherit."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from flodl_tw.core.sanitize import format_value
from flodl_tw.core.tokens import redact_token_like

# These come from sd_notify(3), sd_watchdog_enabled(3) and sd_listen_fds(3), checked against systemd 252.
SYSTEMD_VARIABLES: Final = frozenset(
    {"NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC", "LISTEN_FDNAMES", "LISTEN_FDS", "LISTEN_PID"}
)
"""A child that inherited these could impersonate this process to systemd."""

BOOTSTRAP_VARIABLE: Final = "FLODL_INTERNAL_AGENT_JSON"
PROBE_VARIABLE: Final = "FLODL_INTERNAL_MODEL_SIG_PROBE"
"""Makes a ``Trainer`` build its model on the CPU, print the signature and exit."""

GPU_MASK_VARIABLES = ("ROCR_VISIBLE_DEVICES", "GPU_DEVICE_ORDINAL")
_RESERVED = frozenset({"FLODL_JOIN_TOKEN", *GPU_MASK_VARIABLES, *SYSTEMD_VARIABLES})
_RESERVED_PREFIXES = ("FLODL_INTERNAL_", "FLODL_TW_")
# torchrun's variables come from torch.distributed.elastic, checked against torch 2.16.
_WORLD = frozenset(
    {
        "RANK",
        "LOCAL_RANK",
        "WORLD_SIZE",
        "LOCAL_WORLD_SIZE",
        "GROUP_RANK",
        "GROUP_WORLD_SIZE",
        "ROLE_NAME",
        "ROLE_RANK",
        "ROLE_WORLD_SIZE",
    }
)
_TORCHRUN = frozenset(
    {
        *_WORLD,
        "TORCHELASTIC_RUN_ID",
        "TORCHELASTIC_ERROR_FILE",
        "TORCHELASTIC_RESTART_COUNT",
        "TORCHELASTIC_MAX_RESTARTS",
    }
)
"""The variables that torchrun and the agent set for each rank."""
_FILE_TIMER = frozenset({"TORCHELASTIC_ENABLE_FILE_TIMER", "TORCHELASTIC_TIMER_FILE"})
"""These would make a rank connect to torchrun's timer server, which the agent does not have."""
# Slurm's variables here and in the prefixes come from srun(1), checked against Slurm 22.05. Those of the MPI launchers,
# ALPS, PALS, Flux and JSM have not been checked against a release.
_LAUNCHER = frozenset(
    {
        *_TORCHRUN,
        "NODE_RANK",
        "SLURM_PROCID",
        "SLURM_LOCALID",
        "SLURM_NODEID",
        "SLURM_NPROCS",
        "SLURM_GTIDS",
        "SLURM_LAUNCH_NODE_IPADDR",
        "MPI_LOCALRANKID",
        "MPI_LOCALNRANKS",
        "ALPS_APP_PE",
        "FLUX_TASK_RANK",
        "FLUX_TASK_LOCAL_ID",
    }
)
_LAUNCHER_PREFIXES = (
    "SLURM_STEP",
    "SLURM_TASK",
    "SLURM_NTASKS",
    "SLURM_SRUN_COMM_",
    "OMPI_",
    "PMI_",
    "PMIX_",
    "MV2_COMM_WORLD_",
    "PALS_",
    "JSM_NAMESPACE_",
    "TORCHELASTIC_",
)
"""Per-process variables of other launchers. A rank would mistake inherited values for its own."""
_TUNING_PREFIXES = ("OMPI_MCA_", "PMIX_MCA_")
_IDENTITY_PREFIXES = ("OMPI_MCA_ess_", "OMPI_MCA_orte_ess_")  # How Open MPI's mpirun identifies a process.
_SET_BY_AGENT = frozenset({"FLODL_HOST_NAME", "CUDA_DEVICE_ORDER", "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"})
_STORE = frozenset({"MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_USE_AGENT_STORE"})
"""These locate torch's store. The operator may set them unless the controller serves the store."""
DISTRIBUTED_VARIABLES: Final = _WORLD | _STORE
"""Scripts take these to mean distributed training. With LOCAL_RANK, for example, accelerate wraps the model in DDP."""


def is_per_rank(name: str) -> bool:
    """Return whether the agent sets or removes this environment variable for each rank."""
    return name in _SET_BY_AGENT or _is_removed(name)


def _is_removed(name: str) -> bool:
    return name in _RESERVED or name.startswith(_RESERVED_PREFIXES) or is_launcher_variable(name)


def is_launcher_variable(name: str) -> bool:
    if name.startswith(_TUNING_PREFIXES):
        return name.startswith(_IDENTITY_PREFIXES)
    return name in _LAUNCHER or (name.startswith(_LAUNCHER_PREFIXES) and name not in _STORE)


def is_slurm_job(environ: Mapping[str, str]) -> bool:
    """Return whether Slurm started this process or an ancestor on a compute node."""
    return bool(environ.get("SLURMD_NODENAME"))


def select_outer_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that ``launch`` passes on as torchrun does, although they describe the launcher itself."""
    names = {*filter(is_launcher_variable, environ), *SYSTEMD_VARIABLES} - _TORCHRUN - _FILE_TIMER
    return {name: value for name, value in environ.items() if name in names}


def inheritable_environ(base: Mapping[str, str]) -> dict[str, str]:
    """Return ``base`` without flodl's internals, flodl-tw's settings and credentials, and other launchers' state."""
    return {name: value for name, value in base.items() if not _is_removed(name)}


MAX_ENVIRON_BYTES: Final = 16 * 1024
"""Total size of a host's configured variables. They are part of its assignment, which must fit in one variable."""
_VARIABLE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")


def find_environ_error(environ: Mapping[str, str]) -> str | None:
    """Return an error message if the environment variables configured for ranks are invalid, otherwise None."""
    for name, text in environ.items():
        if not _VARIABLE.fullmatch(name):
            return f"{format_value(redact_token_like(name))} is not a valid variable name: use letters, digits and _"
        if "\0" in text:
            return f"{format_value(name)} has a NUL in its value"
    size = sum(len(name) + len(text.encode()) for name, text in environ.items())
    return f"{size} bytes exceed the limit of {MAX_ENVIRON_BYTES}" if size > MAX_ENVIRON_BYTES else None
