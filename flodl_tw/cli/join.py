"""The ``join`` command and ``flodl-tw-agent``: one agent that joins a separate controller."""

from __future__ import annotations

import os
import signal
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from flodl_tw.agent.console import Console
from flodl_tw.agent.gpu.detection import GpuProbe
from flodl_tw.cli.start.devices import FlodlDevices, OptionDevices, start_probe
from flodl_tw.cli.terminal import prepare_reactor, run_reactor, without_openssl_or_gc
from flodl_tw.config import command_options as opt
from flodl_tw.config.reader import ENVIRONMENT_PREFIX, OptionReader, get_env
from flodl_tw.config.unknown_variables import describe_unknown_variables
from flodl_tw.core.errors import SettingError
from flodl_tw.core.tokens import TOKEN_VARIABLE

if TYPE_CHECKING:
    from flodl_tw.agent.gpu.devices import DeviceSelection
    from flodl_tw.agent.settings import AgentSettings
    from flodl_tw.cli.start.host_plan import HostPlan
    from flodl_tw.config.join_block import JoinFile


def _plan_from_options(
    settings: AgentSettings, options: OptionReader, environ: Mapping[str, str], probe: GpuProbe | None, console: Console
) -> HostPlan:
    from flodl_tw.agent.gpu.advice import check_hidden_gpus
    from flodl_tw.cli.start.host_plan import HostPlan, plan_host

    can_wait = settings.persist and not options[opt.CHECK]
    settings, choice = plan_host(settings, OptionDevices(options, environ, probe), console.show, can_wait=can_wait)
    if probe is None:
        choice = replace(choice, notes=tuple(check_hidden_gpus(len(choice.devices), environ)))
    return HostPlan(settings, choice)


def _load_join_file(options: OptionReader) -> JoinFile | None:
    """Read ``--fdl-yml``, importing PyYAML only if the option is set."""
    path = options[opt.FDL_YML]
    if path is None:
        return None
    from flodl_tw.config.join_block import read_join_file

    return read_join_file(path, options.source(opt.FDL_YML))


def join(args: Mapping[str, object], program: list[str], environ: Mapping[str, str], console: Console) -> int:
    from flodl_tw.agent.gpu.nccl import find_program_nccl
    from flodl_tw.agent.settings import read_agent_settings
    from flodl_tw.cli.start.parent_shell import check_parent_shell

    options = OptionReader(args, environ)
    console.read_format(options)
    probe = start_probe(options, environ)
    file = _load_join_file(options)
    options = options.with_file(file.options) if file else options

    is_check = options[opt.CHECK]
    if is_check and not program:
        program = ["true"]
    notes: list[str] = []
    if file is not None:
        program, notes = file.command(program)
        notes = [*file.notes, *notes]

    settings, warnings = read_agent_settings(options, program, nccl=find_program_nccl(program, environ), file=file)
    settings, choice = _plan_from_options(settings, options, environ, probe, console)
    for note in (*notes, *warnings, *choice.notes):
        console.show(note)

    if is_check:
        from flodl_tw.cli.operator import check

        return check(settings, choice)

    for line in check_parent_shell(options):
        console.show(line, "warn")
    return _run_agent(settings, choice, environ, console)


def join_from_launcher(
    args: Mapping[str, object], program: list[str], environ: Mapping[str, str], console: Console
) -> int:
    """Run ``flodl-tw-agent``: join with the settings that a launcher put in the environment."""
    from flodl_tw.agent.gpu.nccl import find_program_nccl
    from flodl_tw.agent.settings import find_program, read_agent_settings
    from flodl_tw.cli.start.host_plan import plan_host
    from flodl_tw.config.bootstrap import read_bootstrap
    from flodl_tw.core.environ import BOOTSTRAP_VARIABLE, PROBE_VARIABLE

    console.read_format(OptionReader(args, environ))
    bootstrap = get_env(environ, BOOTSTRAP_VARIABLE)
    if bootstrap is None:
        if get_env(environ, PROBE_VARIABLE):
            _exec_program(find_program(program), environ)
        raise SettingError(
            BOOTSTRAP_VARIABLE, "", "not set", "start flodl-tw-agent with fdl join --bin, or use flodl-tw join"
        )

    for line in describe_unknown_variables(environ):
        console.show(line, "warn")
    spec = read_bootstrap(bootstrap)
    options = OptionReader(spec.options, environ)
    probe = start_probe(options, environ)
    settings, warnings = read_agent_settings(
        options, program, nccl=find_program_nccl(program, environ), token=spec.token, flodl=True
    )

    if spec.local_devices is None:
        settings, choice = _plan_from_options(settings, options, environ, probe, console)
    else:
        source = FlodlDevices(spec.local_devices, environ, probe or GpuProbe(environ))
        settings, choice = plan_host(
            replace(settings, keeps_gpus=True), source, console.show, can_wait=settings.persist
        )

    for note in (*warnings, *choice.notes):
        console.show(note)
    return _run_agent(settings, choice, environ, console)


def _exec_program(argv: tuple[str, ...], environ: Mapping[str, str]) -> None:
    """Replace this process with the program, without flodl-tw's environment variables."""
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        # Python ignores these signals, and the program would inherit that.
        signal.signal(number, signal.SIG_DFL)
    kept = {name: text for name, text in environ.items() if not name.startswith(ENVIRONMENT_PREFIX)}
    kept.pop(TOKEN_VARIABLE, None)
    os.execve(argv[0], argv, kept)  # noqa: S606


def _run_agent(settings: AgentSettings, choice: DeviceSelection, environ: Mapping[str, str], console: Console) -> int:
    with without_openssl_or_gc():
        from flodl_tw.agent.output_recovery import amend_status
        from flodl_tw.agent.runner import AgentRunner
        from flodl_tw.agent.workers.spawn import SIGNALS
        from flodl_tw.util.systemd import SystemdNotifier

        reactor = prepare_reactor()
    reactor.callWhenRunning(SystemdNotifier(environ).notify_ready, reactor)
    agents = AgentRunner(reactor, environ, settings.stop_grace, console, shows_progress=console.can_show_progress)
    agents.add(settings, choice)

    async def main() -> int:
        return (await agents.run())[0].status

    agents.show_log("warn")
    status = run_reactor(reactor, main, on_signal=agents.handle_signal, signals=SIGNALS, log_error=console.show)
    agents.close()
    return amend_status(status, agents.sink, console.show)
