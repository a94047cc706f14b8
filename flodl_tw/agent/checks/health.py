"""Checks that this host can train, before each join, between rounds, and before a spare trains.

Without persistence mode, ``nvidia-smi`` can take many seconds once the ranks have exited. Between rounds, the agent
therefore waits only 2 s for it after an ordinary exception, or if the evidence has just shown that the host's GPUs are
healthy. Otherwise, and always after a CUDA error on the host, it waits 10 s and then warns. It keeps the GPUs that it
had, so a fault that a slower driver reports is found at the next failure.

If ``nvidia-smi`` fails between rounds without naming a GPU, the host leaves so that another can take its place. It
keeps its GPUs instead under ``run``, ``launch --cluster`` and fdl's device list, unless ``nvidia-smi`` finds no
devices.

A GPU that the driver has lost is ignored if a mask or ``--devices`` hides it, unless the loss may have shifted the
indexes of the selected GPUs. If the ranks were requested as a number, a bad GPU only causes a warning. The controller
then replaces the host if a spare is waiting, and uses such a spare only if no other is left.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Final

from twisted.internet import defer
from twisted.internet.defer import Deferred, succeed

from flodl_tw.agent.console import ROUTINE
from flodl_tw.agent.gpu.detection import NVIDIA, find_tool
from flodl_tw.agent.gpu.devices import DeviceSelection, ToolError
from flodl_tw.agent.gpu.status import RECOVERY_TIMEOUT_SECS
from flodl_tw.agent.gpu.visibility import find_rank_gpus
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.agent.workers.shell_command import run_shell_command
from flodl_tw.agent.workers.spawn import Guardian
from flodl_tw.core.environ import GPU_MASK_VARIABLES, inheritable_environ
from flodl_tw.core.errors import SettingError, TemporaryError
from flodl_tw.core.formatting import format_count, format_exit_code
from flodl_tw.core.redaction import redact_secrets
from flodl_tw.core.sanitize import make_printable
from flodl_tw.core.wire.negotiation import MAX_HEALTH_CHARS
from flodl_tw.util.one_shot import OneShot
from flodl_tw.util.process_limit import describe_spawn_error
from flodl_tw.util.reactor import IReactor
from flodl_tw.util.threads import defer_to_daemon_thread

if TYPE_CHECKING:
    from flodl_tw.agent.evidence.collector import Collector

BRIEF_CHECK_SECS: Final = 2.0
"""Time for the driver to answer between rounds if nothing suggests a GPU fault."""


class UnhealthyError(Exception):
    """This host failed a health check. The message is short enough to send in a join request."""

    def __init__(self, reason: str) -> None:
        super().__init__(make_printable(redact_secrets(reason), MAX_HEALTH_CHARS))


@dataclass(eq=False)
class HealthChecker:
    """Detects the GPUs again, checks their state and runs ``--health-check``. The checks raise UnhealthyError."""

    reactor: IReactor
    settings: AgentSettings
    environ: Mapping[str, str]
    guardian: Guardian
    log: Callable[[str, str], None]

    def __post_init__(self) -> None:
        self._is_first_join = True
        self._logged_warning: str | None = None
        self.gpu_warning = OneShot[str]()
        """Fires if the check before the latest join finds a bad GPU, which the job might not use."""

    @cached_property
    def collector(self) -> Collector:
        # Imported here to keep it out of the agent's startup time.
        from flodl_tw.agent.evidence.collector import Collector

        return Collector(self.reactor, self.environ)

    async def check_before_join(self, previous: DeviceSelection) -> DeviceSelection:
        """Return the devices to offer. The first join reuses the detection from startup, unless that failed."""
        is_current = self._is_first_join and bool(previous.devices)
        self._is_first_join = False
        current = previous if is_current else await self._detect_devices(previous)
        if previous.devices and current.devices != previous.devices:
            self.log(_describe_change(previous, current), "warn")
        for note in current.notes:
            if note not in previous.notes:
                self.log(note, "info")
        if problem := _find_fault(current):
            raise UnhealthyError(problem)
        self.gpu_warning = OneShot()
        Deferred.fromCoroutine(self._warn_of_bad_gpu(current, self.gpu_warning))
        await self._run_command()
        return current

    async def check_between_rounds(self, offered: DeviceSelection) -> None:
        """Check the host, which must still have the devices that it joined with."""
        secs = RECOVERY_TIMEOUT_SECS if self.collector.suspects_gpus() else BRIEF_CHECK_SECS
        await self._check_again(offered, Deferred.fromCoroutine(self.collector.find_gpu_fault(secs)), secs)

    async def check_spare(self, offered: DeviceSelection) -> str | None:
        """Check a host that has waited without ranks. Describe a bad GPU that the job may not use, if there is one."""
        warning = Deferred.fromCoroutine(self._find_bad_gpu(offered))
        await self._check_again(offered, succeed(None), RECOVERY_TIMEOUT_SECS)
        # Warn only now, because a failed check may have the same reason.
        if problem := await warning:
            self._log_warning(problem)
        return problem

    async def _check_again(self, offered: DeviceSelection, fault: Deferred[str | None], secs: float) -> None:
        try:
            # The controller's deadline for a restart is shorter than the time that a first detection may take.
            detection = Deferred.fromCoroutine(self._detect_devices(offered))
            current = await detection.addTimeout(secs, self.reactor)
            # The number of a GPU that is selected by UUID shifts if an unused one is lost.
            old, new = ([(device.mask, device.label) for device in each.devices] for each in (offered, current))
            change = _find_fault(current) if old == new else _describe_change(offered, current)
        except defer.TimeoutError:
            level = "warn" if secs == RECOVERY_TIMEOUT_SECS else ROUTINE
            self.log(f"GPU detection did not finish within {secs:g} s; keeping the same GPUs", level)
            change = None
        except UnhealthyError as error:
            change = str(error)
        # A fault names the GPU, which a failed detection does not.
        if problem := await fault or change:
            raise UnhealthyError(problem)
        await self._run_command()

    async def _warn_of_bad_gpu(self, selection: DeviceSelection, warning: OneShot[str]) -> None:
        if problem := await self._find_bad_gpu(selection):
            self._log_warning(problem)
            warning.fire(problem)

    async def _find_bad_gpu(self, selection: DeviceSelection) -> str | None:
        """Check the GPUs that the ranks will see, even if none was requested."""
        gpus = find_rank_gpus(selection.devices, self.settings.gpu_view, self.environ)
        if gpus.visible == () or find_tool(NVIDIA[0], self.environ) is None:
            return None
        from flodl_tw.agent.evidence.job import LocalJob

        return await self.collector.find_bad_gpu(LocalJob(gpus))

    def _log_warning(self, problem: str) -> None:
        if problem != self._logged_warning:
            self._logged_warning = problem
            self.log(f"the job may fail if it uses a bad GPU on this host: {problem}", "warn")

    async def _detect_devices(self, previous: DeviceSelection) -> DeviceSelection:
        detect = self.settings.detect_devices
        if detect is None:
            return previous
        try:
            return await defer_to_daemon_thread(self.reactor, "gpus", detect)
        except (SettingError, TemporaryError, OSError) as error:
            # A failure of the tool alone does not show that the GPUs are broken.
            if not (isinstance(error, ToolError) and self.settings.keeps_gpus and previous.devices):
                raise UnhealthyError(str(error)) from None
            self.log(f"keeping the same GPUs, although their detection failed: {error}", "warn")
            return previous

    async def _run_command(self) -> None:
        command = self.settings.health_check
        timeout = self.settings.health_check_timeout
        if not command:
            return
        masks = {name: self.environ[name] for name in GPU_MASK_VARIABLES if name in self.environ}
        environ = inheritable_environ(self.environ) | masks | {"FLODL_HOST_NAME": self.settings.host}
        last_line: deque[str] = deque(maxlen=1)

        def read_line(line: str) -> None:
            if line.strip():
                last_line.append(line.strip())

        try:
            code = await run_shell_command(self.reactor, self.guardian, command, environ, timeout, read_line)
        except OSError as error:
            raise UnhealthyError(f"the health check cannot start: {describe_spawn_error(error)}") from None
        output = f" ({last_line[0]})" if last_line else ""
        if code is None:
            raise UnhealthyError(f"the health check timed out after {timeout:g} s (--health-check-timeout){output}")
        if code:
            raise UnhealthyError(f"the health check exited with {format_exit_code(code)}{output}")


def _find_fault(selection: DeviceSelection) -> str | None:
    return next((device.fault for device in selection.devices if device.fault), None)


def _describe_change(before: DeviceSelection, after: DeviceSelection) -> str:
    old, new = (sum(len(device.mask.split(",")) for device in each.devices) for each in (before, after))
    return f"the GPUs have changed: found {format_count(new, 'GPU')}, previously {old}"
