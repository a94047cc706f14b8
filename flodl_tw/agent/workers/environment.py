"""Builds the environment for ranks and flodl's relay process."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from flodl_tw.core.environ import GPU_MASK_VARIABLES, inheritable_environ, is_launcher_variable, is_per_rank
from flodl_tw.core.wire.assignment import CLUSTER_VARIABLE, RELAY_VARIABLE, Assignment, Group

OWN_STORE_PORT: Final = "29501"
"""Default MASTER_PORT if rank 0 hosts the store. It differs from the controller's, so they can share a machine."""


def rank_environ(
    base: Mapping[str, str],
    assignment: Assignment,
    index: int,
    mask: str | None,
    error_file: str | None = None,
    *,
    local_rank: int | None = None,
    own_store: bool = False,
) -> dict[str, str]:
    """Return the environment for local rank ``index``. It includes the world's secret key, so do not log it.

    ``base`` overrides the variables sent by the controller. A ``mask`` of None inherits GPU visibility. ``local_rank``
    overrides LOCAL_RANK. With ``own_store``, rank 0 hosts the torch store.
    """
    shared = {} if assignment.group is None else assignment.group.environ
    environ = inheritable_environ({**{name: text for name, text in shared.items() if not is_per_rank(name)}, **base})
    environ |= {
        CLUSTER_VARIABLE: assignment.envelope_hex,
        "FLODL_INTERNAL_LOCAL_RANK": str(index),
        "FLODL_HOST_NAME": assignment.host,
    }
    if mask is None:
        environ |= {name: base[name] for name in GPU_MASK_VARIABLES if name in base}
    else:
        environ |= {"CUDA_DEVICE_ORDER": "PCI_BUS_ID", "CUDA_VISIBLE_DEVICES": mask, "HIP_VISIBLE_DEVICES": mask}
    environ.setdefault("PYTHONUNBUFFERED", "1")
    if assignment.group is not None:
        environ |= _torchrun_variables(assignment, assignment.group, index)
        if assignment.group.rank0_address:
            environ["FLODL_TW_RANK0_ADDR"] = assignment.group.rank0_address
        if local_rank is not None:
            environ["LOCAL_RANK"] = str(local_rank)
        if assignment.interface:
            environ.setdefault("NCCL_SOCKET_IFNAME", assignment.interface)
        environ = _torchrun_defaults(len(assignment.ranks)) | environ
    if error_file is not None:
        environ["TORCHELASTIC_ERROR_FILE"] = error_file
    if own_store:
        environ.pop("TORCHELASTIC_USE_AGENT_STORE", None)
    return environ | _store_variables(assignment, environ, own_store=own_store)


def predict_rank_environ(base: Mapping[str, str], local_ranks: int) -> dict[str, str]:
    """Return the part of the ranks' environment that is known before the world forms."""
    return {"PYTHONUNBUFFERED": "1"} | _torchrun_defaults(local_ranks) | inheritable_environ(base)


def relay_environ(base: Mapping[str, str], spec_hex: str, host: str) -> dict[str, str]:
    """Return the environment of flodl's relay process, which has no rank variables or GPU mask."""
    return inheritable_environ(base) | {RELAY_VARIABLE: spec_hex, "FLODL_HOST_NAME": host}


def find_overridden_variables(base: Mapping[str, str], assignment: Assignment, *, own_store: bool = False) -> list[str]:
    """Return the sorted names of inherited environment variables that the agent overrides or removes."""
    store = _store_variables(assignment, base, own_store=own_store)
    return sorted(name for name, value in base.items() if is_launcher_variable(name) or store.get(name, value) != value)


def _store_variables(assignment: Assignment, environ: Mapping[str, str], *, own_store: bool) -> dict[str, str]:
    """Return the environment variables that locate torch's store, if any, on the controller or on rank 0's host."""
    group = assignment.group
    if group is not None and own_store and group.rank0_address:
        return {"MASTER_ADDR": group.rank0_address, "MASTER_PORT": environ.get("MASTER_PORT") or OWN_STORE_PORT}
    if group is None or own_store or not group.store:
        return {}
    host, port = assignment.store_at or assignment.controller
    return {"MASTER_ADDR": host, "MASTER_PORT": str(port), "TORCHELASTIC_USE_AGENT_STORE": "True"}


def _torchrun_defaults(local_ranks: int) -> dict[str, str]:
    return {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"} | ({"OMP_NUM_THREADS": "1"} if local_ranks > 1 else {})


def _torchrun_variables(assignment: Assignment, group: Group, index: int) -> dict[str, str]:
    rank = str(assignment.ranks[index])
    size = str(assignment.world_size)
    return {
        "RANK": rank,
        "LOCAL_RANK": str(index),
        "WORLD_SIZE": size,
        "LOCAL_WORLD_SIZE": str(len(assignment.ranks)),
        "GROUP_RANK": str(group.group_rank),
        "GROUP_WORLD_SIZE": str(group.group_world_size),
        "ROLE_NAME": "default",
        "ROLE_RANK": rank,
        "ROLE_WORLD_SIZE": size,
        "TORCHELASTIC_RUN_ID": group.run_id,
        "TORCHELASTIC_RESTART_COUNT": str(group.round),
        "TORCHELASTIC_MAX_RESTARTS": str(group.max_restarts or 0),
    }
