"""Applies the options of ``launch`` to the agent of one node."""

from __future__ import annotations

import hashlib
import os
import re
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from flodl_tw.agent.console import Console
from flodl_tw.agent.gpu.devices import MIG, DeviceSelection
from flodl_tw.agent.gpu.visibility import GpuView
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.config import launch_options as opt
from flodl_tw.config.command_options import DEVICES, LOG_DIR, MASTER_ADDR, NODE_RANK
from flodl_tw.config.reader import OptionReader, SourcedValue, environment_name, parse_value
from flodl_tw.core.addresses import LOOPBACK
from flodl_tw.core.errors import SettingError
from flodl_tw.launch.arguments import read_variables
from flodl_tw.launch.ranks import read_rank_setups
from flodl_tw.launch.slurm import divide_gpus, is_node_rank_from_slurm, read_slurm_defaults, read_step
from flodl_tw.launch.store_tls import detect_store_tls

_EXCLUDED_VARIABLES: Final = frozenset(map(environment_name, opt.NOT_INHERITED))


def is_placeholder(name: str, value: object) -> bool:
    """Return whether torchrun's command lines use ``value`` to leave the option ``name`` unset."""
    if name == NODE_RANK.name:
        return re.fullmatch("-[0-9]+", str(value)) is not None
    return name == LOG_DIR.name and value in ("", os.devnull)


def omit_cluster_variables(environ: Mapping[str, str]) -> dict[str, str]:
    # These variables may be set for flodl-tw controller, which has the same options.
    ignored = {environment_name(option.name) for option in (opt.CLUSTER, opt.BACKEND)}
    return {name: text for name, text in environ.items() if name not in ignored}


def read_own_options(args: Mapping[str, object], environ: Mapping[str, str]) -> OptionReader:
    """Return the options that the command line and the variables set, without the defaults of accelerate or Slurm."""
    accepted = _select_variables(environ)
    return OptionReader(args, accepted, _read_torchrun_defaults(args, accepted))


def _select_variables(environ: Mapping[str, str]) -> dict[str, str]:
    return {name: text for name, text in environ.items() if name not in _EXCLUDED_VARIABLES}


def _read_torchrun_defaults(args: Mapping[str, object], environ: Mapping[str, str]) -> dict[str, SourcedValue]:
    defaults = read_variables(args, environ)
    return {name: value for name, value in defaults.items() if not is_placeholder(name, value.text)}


def _merge_defaults(
    accelerate: Mapping[str, SourcedValue], torchrun: Mapping[str, SourcedValue]
) -> dict[str, SourcedValue]:
    defaults = {**accelerate, **torchrun}

    # Kubeflow sets PET_NPROC_PER_NODE=auto in every pod, so that value is not the user's choice.
    name = opt.NPROC_PER_NODE.name
    if name in accelerate and defaults[name].text.strip() == "auto":
        defaults[name] = accelerate[name]
    return defaults


def read_options(
    args: Mapping[str, object],
    environ: Mapping[str, str],
    console: Console,
    accelerate_defaults: Mapping[str, SourcedValue] | None = None,
) -> tuple[OptionReader, OptionReader]:
    """Return the launcher's options and the agent's.

    For the launcher, ``--master-addr`` is torchrun's address. For the agent, it selects which store the ranks use.
    """
    accepted = _select_variables(environ)
    defaults = _merge_defaults(accelerate_defaults or {}, _read_torchrun_defaults(args, accepted))
    defaults = read_slurm_defaults(OptionReader(args, accepted, defaults)) | defaults
    accepted |= divide_gpus(OptionReader(args, accepted, defaults))
    options = OptionReader(args, accepted, defaults)
    console.read_format(options)

    store_variable = environment_name(MASTER_ADDR.name)
    for name in sorted(_EXCLUDED_VARIABLES & environ.keys() - {store_variable}):
        console.show(f"{name} has no effect. flodl-tw launch --help lists the options.", "warn")
    store = environ.get(store_variable) or "controller"
    # Check the value here, so that an error names the variable and not torchrun's option.
    parse_value(MASTER_ADDR.type, store_variable, store)
    overrides = {"controller": LOOPBACK, MASTER_ADDR.name: store}
    return options, OptionReader({**args, **overrides}, accepted, defaults)


def configure_ranks(
    options: OptionReader,
    settings: AgentSettings,
    choice: DeviceSelection,
    environ: Mapping[str, str],
    warn: Callable[[str], None],
) -> AgentSettings:
    """Return ``settings`` with torchrun's GPU visibility, output and store options for the ranks on ``choice``."""
    # Only detected devices have labels. With a number of ranks, the program selects its instance, as under torchrun.
    has_mig = any(device.label and MIG in device.mask for device in choice.devices)
    inherits_gpus = settings.gpu_view is GpuView.ALL and DEVICES not in options and not has_mig
    settings = replace(
        settings,
        gpu_view=GpuView.INHERITED if inherits_gpus else settings.gpu_view,
        rank_setups=read_rank_setups(options, choice.devices, warn),
        has_store_tls=detect_store_tls(settings.program, environ, warn),
    )
    if settings.log_dir is None and (options[opt.REDIRECTS], options[opt.TEE]) != ("0", "0"):
        settings = replace(settings, log_dir=_create_log_dir())
    return settings


def identify_job(options: OptionReader, settings: AgentSettings, script: Sequence[str]) -> AgentSettings:
    """Return ``settings`` with what tells this node from another job's. ``script`` includes its arguments."""
    program, *arguments = script
    # Hosts may have the same program in different directories.
    words = Path(program).name, *arguments
    digest = hashlib.sha256(b"\0".join(map(os.fsencode, words))).hexdigest()

    step = read_step(options)
    return replace(settings, command_digest=digest, slurm_step=f"{step.job}.{step.number}" if step else "")


def allow_reordering(options: OptionReader, settings: AgentSettings) -> AgentSettings:
    """Return ``settings`` with a movable node rank, unless the user chose it or MASTER_ADDR follows rank 0 anyway.

    No Slurm task knows the IDs of the tasks on other nodes, so only the controller can give rank 0 to its own machine.
    """
    has_store_on_rank0 = settings.own_store or settings.has_store_tls
    return replace(settings, is_node_rank_movable=is_node_rank_from_slurm(options) and not has_store_on_rank0)


def _create_log_dir() -> Path:
    try:
        return Path(tempfile.mkdtemp(prefix="flodl-tw-logs-"))
    except OSError as error:
        problem = f"--redirects and --tee need a directory, and no temporary one can be created ({error.strerror})"
        raise SettingError("--log-dir", "", problem, "name a writable directory") from None
