"""``launch --hostfile`` and ``launch --cluster``: a controller in this process, and an agent on every listed host."""

from __future__ import annotations

import signal
import socket
from collections.abc import Container, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from flodl_tw.agent.console import Console
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.cli.start.named_checkpoint import check_named_checkpoint
from flodl_tw.cli.start.parent_shell import check_parent_shell
from flodl_tw.cli.start.process import run_job
from flodl_tw.cli.terminal import prepare_reactor
from flodl_tw.config import launch_options as opt
from flodl_tw.config.command_options import LOG_DIR, STDIN
from flodl_tw.config.reader import OptionReader, environment_name
from flodl_tw.core.addresses import format_endpoint
from flodl_tw.core.errors import SettingError
from flodl_tw.core.tokens import format_dashboard_url
from flodl_tw.launch.accelerate.command import refuse_hostfile
from flodl_tw.launch.arguments import describe_unused, read_variables
from flodl_tw.launch.job import Job
from flodl_tw.launch.node import LocalController
from flodl_tw.launch.other_launchers import check_nested_launcher
from flodl_tw.launch.reporting import JobReporter
from flodl_tw.launch.slurm import read_step
from flodl_tw.net.sockets import raise_descriptor_limit
from flodl_tw.ssh.fleet import Fleet
from flodl_tw.ssh.plan import Plan, build_fleet_settings, build_logins, read_plan, read_ssh_configs

PIPES_PER_HOST: Final = 3


class FleetController(LocalController):
    writes_error_file = True
    stop_signals = (*LocalController.stop_signals, signal.SIGHUP)

    async def wait_for_result(self) -> None:
        # After a signal, the run may be waiting for the hosts that have just left.
        if self.server is not None and self.server.controller.run.state.has_ended:
            await super().wait_for_result()


def launch_hosts(args: Mapping[str, object], program: list[str], environ: Mapping[str, str], console: Console) -> int:
    # For example, FLODL_TW_MASTER_ADDR selects the ranks' store, and is not torchrun's --master-addr.
    agent_variables = {name: environ[name] for name in map(environment_name, opt.NOT_INHERITED) if name in environ}
    options = _read_launcher_options(args, environ, agent_variables)
    warn = partial(console.show, level="warn")
    console.read_format(options)
    _refuse_several_tasks(options)

    program = [str(args["script"]), *program]
    refuse_hostfile(options, program)
    plan = read_ssh_configs(read_plan(options, program, warn), options)
    resume_warnings = (*check_parent_shell(options), *check_named_checkpoint(options, program))
    for line in (*describe_unused(options), *check_nested_launcher(program), *resume_warnings):
        warn(line)
    fleet_settings = build_fleet_settings(plan, options)
    log_dir = _prepare_log_dir(options)

    raise_descriptor_limit()
    reactor = prepare_reactor()
    name = socket.gethostname()
    controller = FleetController(reactor, plan.controller, console, environ)
    server = controller.start_controller(plan.controller.interface, plan.controller.port)
    address = plan.controller.interface or plan.address or name
    endpoint = (address, server.port)

    logins = build_logins(plan, options, args, program, server.port, agent_variables)
    settings = AgentSettings(endpoint, name, _build_reported_command(plan, options, program), log_dir=log_dir)
    console.show(f"dashboard: {format_dashboard_url(format_endpoint(*endpoint), plan.controller.view_key)}")
    fleet = Fleet(reactor, server.controller, logins, fleet_settings, console)
    reporter = JobReporter(reactor, controller.registration, settings, console, PIPES_PER_HOST * len(logins))
    return run_job(Job(fleet, controller, reporter))


def _read_launcher_options(
    args: Mapping[str, object], environ: Mapping[str, str], agent_variables: Container[str]
) -> OptionReader:
    accepted = {name: text for name, text in environ.items() if name not in agent_variables}
    defaults = read_variables(args, accepted)
    del defaults[STDIN.name]
    return OptionReader(args, accepted, defaults)


def _refuse_several_tasks(options: OptionReader) -> None:
    step = read_step(options)
    if step is not None and step.tasks > 1:
        flag = options.source(opt.CLUSTER if opt.CLUSTER in options else opt.HOSTFILE)
        problem = f"each of the {step.tasks} tasks of srun would start every host"
        raise SettingError(flag, "", problem, "remove it, or run the command without srun")


def _prepare_log_dir(options: OptionReader) -> Path | None:
    """Try to create ``--log-dir``. Return its absolute path, or None if the option is not set."""
    given = options[LOG_DIR]
    if not given:
        return None

    log_dir = Path(given).absolute()
    # It holds the report. The directory may be meant for the hosts alone.
    with suppress(OSError):
        log_dir.mkdir(parents=True, exist_ok=True)
    return log_dir


def _build_reported_command(plan: Plan, options: OptionReader, program: list[str]) -> tuple[str, ...]:
    """Return the ranks' command for the report. Each host builds the one that it runs."""
    is_flodl_program = plan.nnodes is None
    if is_flodl_program or options[opt.NO_PYTHON]:
        return tuple(program)
    if options[opt.MODULE]:
        return ("python", "-m", *program)
    return ("python", *program)
