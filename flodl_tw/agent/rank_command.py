"""Computes the arguments and environment of a rank."""

from collections.abc import Mapping, Sequence

from flodl_tw.agent.gpu.devices import Device
from flodl_tw.agent.gpu.visibility import GpuView, rank_view
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.agent.workers.environment import rank_environ
from flodl_tw.core.environ import select_slurm_variables
from flodl_tw.core.wire.assignment import Assignment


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
    if not settings.rank_setups:
        return settings.program, environ
    setup = settings.rank_setups[index]
    return setup.expand(settings.program), environ | select_slurm_variables(base) | {"ROLE_NAME": setup.role}
