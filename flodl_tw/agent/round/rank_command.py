"""Computes the arguments and environment of a rank."""

from collections.abc import Mapping, Sequence
from typing import Final

from flodl_tw.agent.gpu.devices import Device
from flodl_tw.agent.gpu.visibility import GpuView, rank_view
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.agent.workers.environment import rank_environ
from flodl_tw.core.environ import DISTRIBUTED_VARIABLES, select_outer_variables
from flodl_tw.core.wire.assignment import Assignment

ORDER_VARIABLE: Final = "CUDA_DEVICE_ORDER"


def build_rank_command(
    settings: AgentSettings,
    devices: Sequence[Device],
    assignment: Assignment,
    base: Mapping[str, str],
    index: int,
    error_file: str | None,
) -> tuple[tuple[str, ...], dict[str, str]]:
    """Return the arguments and the environment of local rank ``index``."""
    # Only flodl's native controller omits the group, so this is a flodl program.
    view = GpuView.OWN if assignment.group is None else settings.gpu_view
    if assignment.relay_hex is not None and view is GpuView.ALL:
        # Given several visible GPUs, flodl selects one by its physical index, which the mask has renumbered.
        view = GpuView.OWN
    mask, local = rank_view(devices, index, view)
    environ = rank_environ(base, assignment, index, mask, error_file, local_rank=local, own_store=settings.own_store)
    if not settings.is_launched:
        return settings.program, environ
    if view is GpuView.VIRTUAL and not devices[index].label:
        # No tool detected this GPU, so its index is the caller's, and counts in the caller's order.
        del environ[ORDER_VARIABLE]
        environ |= {ORDER_VARIABLE: base[ORDER_VARIABLE]} if ORDER_VARIABLE in base else {}
    environ |= select_outer_variables(base)

    if settings.is_plain:
        # Unlike torchrun, accelerate leaves $$ and ${local_rank} in the arguments.
        return settings.program, _build_plain_environ(environ, base)

    setup = settings.rank_setups[index]
    return setup.expand(settings.program), environ | {"ROLE_NAME": setup.role}


def _build_plain_environ(environ: Mapping[str, str], base: Mapping[str, str]) -> dict[str, str]:
    """Return ``environ`` with only those variables of distributed training that the user has set in ``base``."""
    others = {name: text for name, text in environ.items() if name not in DISTRIBUTED_VARIABLES}
    inherited = {name: text for name, text in base.items() if name in DISTRIBUTED_VARIABLES}
    return others | inherited
