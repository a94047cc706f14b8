"""Gives a host's agent its devices. Every command does so here, so that all apply the same GPU checks."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import NamedTuple, Protocol

from flodl_tw.agent.gpu.devices import HIDES_ALL, DeviceSelection
from flodl_tw.agent.gpu.visibility import split
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.core.errors import TemporaryError


class DeviceSource(Protocol):
    """The source of a command's devices. Both methods block, and raise SettingError or TemporaryError."""

    def select(self, log: Callable[[str], None]) -> DeviceSelection:
        """Return the devices at startup."""

    def select_again(self) -> DeviceSelection:
        """Return the devices from a new detection, for a health check. This runs in a thread, and prints nothing."""


class HostPlan(NamedTuple):
    """The configuration with which an agent starts."""

    settings: AgentSettings
    choice: DeviceSelection


def plan_host(
    settings: AgentSettings, source: DeviceSource, log: Callable[[str], None], *, can_wait: bool = False
) -> HostPlan:
    """Select the devices. If they include a GPU, the agent checks it before it joins and between rounds.

    With ``can_wait``, a temporary failure gives a plan without devices, and the agent repeats the detection.
    """
    try:
        choice = source.select(log)
    except TemporaryError:
        if not can_wait:
            raise
        choice = DeviceSelection((), "cpu")
    if _needs_gpu_checks(settings, choice):
        settings = replace(settings, detect_devices=source.select_again)
    return HostPlan(settings, choice)


def _needs_gpu_checks(settings: AgentSettings, choice: DeviceSelection) -> bool:
    # Only detected GPUs have labels.
    if not choice.devices or any(device.label for device in choice.devices):
        return True
    # The vendor's tool may be installed while a persistent agent waits for its next run.
    return settings.persist and any(device.mask != HIDES_ALL for device in choice.devices)


def divide_host(plan: HostPlan, count: int) -> list[HostPlan]:
    """Return the plans of ``count`` agents that share the devices. Each agent checks only its own share."""
    if count == 1:
        return [plan]
    plans = []
    detect = plan.settings.detect_devices
    for index in range(count):
        settings = replace(plan.settings, host=f"{plan.settings.host}-{index}")
        if detect is not None:
            settings = replace(settings, detect_devices=partial(_detect_share, detect, index, count))
        plans.append(HostPlan(settings, _get_share(plan.choice, index, count)))
    return plans


def _get_share(choice: DeviceSelection, index: int, count: int) -> DeviceSelection:
    return replace(choice, devices=split(choice.devices, count)[index])


def _detect_share(detect: Callable[[], DeviceSelection], index: int, count: int) -> DeviceSelection:
    return _get_share(detect(), index, count)
