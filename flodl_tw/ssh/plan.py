"""Turns the options of ``launch --hostfile`` or ``--cluster`` into a controller's settings and a login per host."""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import socket
import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Final

from flodl_tw.agent.settings import find_program
from flodl_tw.config import command_options as cmd
from flodl_tw.config import launch_options as opt
from flodl_tw.config.hostfile import SshHost, read_hostfile
from flodl_tw.config.option import AnyOption
from flodl_tw.config.reader import ENVIRONMENT_PREFIX, OptionReader, environment_name, parse_value
from flodl_tw.config.shared_options import NOTIFY, RANK_MULTIPLE, TOKEN_FILE
from flodl_tw.config.value_types import Integer
from flodl_tw.core.addresses import LOOPBACK, classify, is_address, parse_endpoint
from flodl_tw.core.errors import SettingError
from flodl_tw.core.formatting import format_count
from flodl_tw.core.membership.ledger import MAX_DEVICES
from flodl_tw.core.outage import compute_max_wait
from flodl_tw.core.sanitize import format_value
from flodl_tw.core.tokens import SALT_BYTES, TOKEN_VARIABLE, parse_token
from flodl_tw.core.wire.extensions import STOP_GRACE
from flodl_tw.launch.job import build_controller_settings, build_launch_settings
from flodl_tw.launch.rendezvous import read_rendezvous
from flodl_tw.limits import SCALE_VARIABLE, parse_scale, scaled
from flodl_tw.settings import ControllerSettings
from flodl_tw.ssh import client_config, command
from flodl_tw.ssh.fleet import FleetSettings
from flodl_tw.ssh.records import encode_text
from flodl_tw.ssh.session import Login

CONNECT_SECS: Final = 10
EXIT_MARGIN_SECS: Final = 15
_CONFLICTS: Final[dict[AnyOption, str]] = {
    opt.STANDALONE: "the job runs on the listed hosts",
    cmd.NODE_RANK: "the file's order is the rank order",
    cmd.HOST: "the file names the hosts",
    cmd.ADVERTISE: "it would give every host the same addresses",
    **dict.fromkeys((*cmd.TLS.options, *cmd.CLIENT_TLS.options), "TLS needs a separate controller"),
}
_CLUSTER_CONFLICTS: Final[dict[AnyOption, str]] = {
    opt.HOSTFILE: "both list the hosts",
    **dict.fromkeys((*opt.NODES.options, cmd.DEVICES), "the file sets the hosts, devices and controller's address"),
    **{
        option: "it applies only to PyTorch scripts"
        for option in (*opt.SCRIPT.options, *opt.CONSOLE.options)
        if option not in (opt.NO_PYTHON, opt.SHUTDOWN_TIMEOUT)
    },
}


@dataclass(frozen=True, slots=True)
class Plan:
    """``address`` is the controller's, as hosts reach it. If it is empty, each host uses the source of its login."""

    hosts: Sequence[SshHost]
    controller: ControllerSettings
    address: str
    max_hosts: int
    can_form: Callable[[Collection[SshHost]], bool]
    nnodes: tuple[int, int] | None = None
    """None for a flodl program."""


def is_local(host: SshHost) -> bool:
    name = socket.gethostname().lower()
    return not host.ssh_options and host.target.lower() in ("localhost", LOOPBACK, name, name.partition(".")[0])


def _is_loopback(address: str) -> bool:
    return address.lower() == "localhost" or (is_address(address) and classify(address).loopback)


def read_plan(options: OptionReader, program: Sequence[str], warn: Callable[[str], None]) -> Plan:
    """Return the plan, or raise SettingError."""
    mode = opt.CLUSTER if opt.CLUSTER in options else opt.HOSTFILE
    _check_conflicts(options, mode)
    plan = _read_cluster_plan(options, program, warn) if mode is opt.CLUSTER else _read_hostfile_plan(options, warn)

    token = parse_token(secrets.token_hex(SALT_BYTES), "token")
    interface = LOOPBACK if all(is_local(host) or host.has_tunnel for host in plan.hosts) else ""
    settings = replace(plan.controller, token=token, interface=interface)

    has_remote_hosts = not all(map(is_local, plan.hosts))
    if has_remote_hosts:
        if shutil.which("ssh", path=options.get_env("PATH")) is None:
            raise options.error(mode, "there is no ssh on PATH", "install OpenSSH's client")
        _warn_of_gpu_masks(options, mode, warn)
        if _is_loopback(plan.address):
            # Other hosts reach this address through a forwarded port, which all their users can connect to.
            settings = replace(settings, loopback_needs_token=True)
    return replace(plan, controller=settings)


def _check_conflicts(options: OptionReader, mode: AnyOption) -> None:
    """Raise SettingError if an option conflicts with ``mode``, which is ``--cluster`` or ``--hostfile``."""
    conflicts = dict(_CLUSTER_CONFLICTS) if mode is opt.CLUSTER else {}
    conflicts.update(_CONFLICTS)
    if options.source(TOKEN_FILE) == "--token-file":
        conflicts[TOKEN_FILE] = "each job gets a new token"
    if options.source(cmd.STDIN) == "--stdin" and options[cmd.STDIN] not in (None, "none"):
        conflicts[cmd.STDIN] = "ranks on other hosts have no stdin"

    for option, reason in conflicts.items():
        if option in options:
            raise SettingError(options.source(option), "", f"conflicts with --{mode.name}: {reason}", "remove it")


def _warn_of_gpu_masks(options: OptionReader, mode: AnyOption, warn: Callable[[str], None]) -> None:
    remedy = "local_devices" if mode is opt.CLUSTER else "--devices"
    for name in options.environ:
        if command.matches_any(name, command.GPU_MASKS) and name != "NVIDIA_VISIBLE_DEVICES":
            warn(f"{name} does not apply to other hosts. Select their GPUs with {remedy}.")


def read_ssh_configs(plan: Plan, options: OptionReader) -> Plan:
    """Return the plan with each remote host's ssh configuration. This runs ssh, but does not log in."""
    remote = [host for host in plan.hosts if not is_local(host)]
    texts = client_config.query_configs(_find_ssh(options), remote, _build_environ(options, None))
    configs = {host.name: text for host, text in zip(remote, texts, strict=True)}
    hosts = [replace(host, ssh_config=configs.get(host.name, "")) for host in plan.hosts]

    settings = plan.controller
    if any(client_config.forwards_to(host, settings.port) for host in hosts):
        settings = replace(settings, loopback_needs_token=True)
    return replace(plan, hosts=hosts, controller=settings)


def _find_ssh(options: OptionReader) -> str:
    return os.path.abspath(shutil.which("ssh", path=options.get_env("PATH")) or "ssh")


def _read_hostfile_plan(options: OptionReader, warn: Callable[[str], None]) -> Plan:
    hosts = read_hostfile(options[opt.HOSTFILE] or "", options.source(opt.HOSTFILE))
    local = [format_value(host.name) for host in hosts if is_local(host)]
    if len(local) > 1:
        problem = f"{local[0]} and {local[1]} are both this machine"
        raise options.error(opt.HOSTFILE, problem, "list it once, with slots=N for its number of ranks")

    address, port = _read_endpoint(options)
    job = read_rendezvous(options, warn, (address or socket.gethostname(), port), len(hosts))
    min_hosts, max_hosts = job.nnodes
    if min_hosts > len(hosts):
        raise options.error(opt.NNODES, f"the hostfile has {format_count(len(hosts), 'host')}", "lower it")
    # No other host can join, so the world must not wait for more.
    max_hosts = min(max_hosts, len(hosts))

    settings = build_launch_settings(options, job, None)
    slots = _read_slots(options, hosts, warn)
    _check_rank_multiple(options, slots, min_hosts, max_hosts)

    spare_ranks = _count_max_ranks(hosts[max_hosts:])
    rounds = replace(settings.run.rounds, spare_ranks=spare_ranks, needs_same_hosts=min_hosts == len(hosts))
    run = replace(settings.run, rounds=rounds, listed_hosts=tuple(host.name for host in hosts))
    settings = replace(settings, run=run, port=port)
    return Plan(
        hosts, settings, address, max_hosts, can_form=lambda left: len(left) >= min_hosts, nnodes=(min_hosts, max_hosts)
    )


def _read_slots(options: OptionReader, hosts: Sequence[SshHost], warn: Callable[[str], None]) -> list[int]:
    """Return each host's number of ranks, or 0 if that depends on its devices."""
    nproc = options.get(opt.NPROC_PER_NODE, "gpu" if options[cmd.DEVICES] else "1").strip()
    source = options.source(opt.NPROC_PER_NODE)
    default = parse_value(Integer(1), source, nproc) if nproc.isdecimal() else 0

    if opt.NPROC_PER_NODE in options and all(host.slots for host in hosts):
        warn(f"{source} has no effect, because the hostfile sets every host's number of ranks. Change it there.")
    return [host.slots or default for host in hosts]


def _check_rank_multiple(options: OptionReader, slots: Sequence[int], min_hosts: int, max_hosts: int) -> None:
    """Raise SettingError if no choice of hosts satisfies ``--rank-multiple``. Unknown slots are 0."""
    if not all(slots):
        return

    multiple = options[RANK_MULTIPLE]
    # Bit N of counts[R] is set if the ranks of some N hosts leave the remainder R.
    counts = {0: 1}
    for size in slots:
        for remainder, bits in list(counts.items()):
            key = (remainder + size) % multiple
            counts[key] = counts.get(key, 0) | bits << 1

    if not any(counts[0] >> count & 1 for count in range(min_hosts, max_hosts + 1)):
        problem = f"the listed hosts have {format_count(sum(slots), 'rank')}, and cannot form a multiple of it"
        raise options.error(RANK_MULTIPLE, problem, "change it, or the hosts and their ranks")


def _read_endpoint(options: OptionReader) -> tuple[str, int]:
    """Return the controller's address and port. They are empty and 0 unless an option sets them."""
    source = opt.RDZV_ENDPOINT if options[opt.RDZV_ENDPOINT] else opt.MASTER_ADDR
    text = (options.get_text(source) or "").strip()
    port = options.get(opt.MASTER_PORT, 0)
    try:
        host, port = parse_endpoint(text.removesuffix(":0"), port) if text else ("", port)
    except ValueError as error:
        raise SettingError(options.source(source), "", str(error), "use the address of this machine") from None

    # A wildcard is not an address that other hosts can connect to.
    address = "" if host in ("0.0.0.0", "::") else host  # noqa: S104
    return address, port


def _read_cluster_plan(options: OptionReader, program: Sequence[str], warn: Callable[[str], None]) -> Plan:
    # Imported late, because PyYAML slows down startup.
    from flodl_tw.config.cluster_file import read_cluster_file

    if program[0].endswith(".py"):
        raise SettingError("script", format_value(program[0]), "--cluster runs a flodl program", "use --hostfile")

    cluster = read_cluster_file(options[opt.CLUSTER] or "", starts_hosts=True)
    defaults = {"coordinator": shlex.join(find_program(list(program))), "max-rejects": 0}
    settings = build_controller_settings(options, "launch", defaults)
    for note in cluster.notes:
        warn(note)

    hosts = [replace(host, has_tunnel=False) if is_local(host) else host for host in cluster.hosts]
    settings = _configure_tunnels(options, settings, hosts)

    slots = [host.slots or 0 for host in hosts]
    needs_all = "min-rank-start" in cluster.layout.derived
    if needs_all:
        _check_rank_multiple(options, slots, min_hosts=len(hosts), max_hosts=len(hosts))
        return Plan(hosts, settings, cluster.host, len(hosts), can_form=lambda left: len(left) == len(hosts))

    quorum = settings.run.window.min_rank_start
    _check_rank_multiple(options, slots, min_hosts=1, max_hosts=len(hosts))
    return Plan(hosts, settings, cluster.host, len(hosts), can_form=lambda left: _count_max_ranks(left) >= quorum)


def _configure_tunnels(
    options: OptionReader, settings: ControllerSettings, hosts: Sequence[SshHost]
) -> ControllerSettings:
    """Return ``settings`` with the changes that a host with a tunnel needs, if there is one."""
    tunneled = [host.name for host in hosts if host.has_tunnel]
    if not tunneled:
        return settings
    if settings.run.nccl:
        problem = f"{format_value(tunneled[0])} has a tunnel, which NCCL cannot use"
        raise options.error(opt.CLUSTER, problem, "pass --backend cpu, or remove the tunnel")

    # Every process on such a host would otherwise count as a local process of the job's owner.
    return replace(settings, loopback_needs_token=True, run=replace(settings.run, store_by_agent=True))


def _count_max_ranks(hosts: Collection[SshHost]) -> int:
    """Return the most ranks that these hosts can have."""
    return sum(host.slots or MAX_DEVICES for host in hosts)


def read_connect_secs(options: OptionReader) -> int:
    return options[cmd.CONNECT_TIMEOUT] or scaled(CONNECT_SECS, parse_scale(options.get_env(SCALE_VARIABLE))[0])


def build_fleet_settings(plan: Plan, options: OptionReader) -> FleetSettings:
    return FleetSettings(
        plan.max_hosts,
        plan.can_form,
        connect_secs=read_connect_secs(options),
        exit_secs=options.get(cmd.STOP_GRACE, STOP_GRACE) + EXIT_MARGIN_SECS,
    )


def build_logins(
    plan: Plan,
    options: OptionReader,
    args: Mapping[str, object],
    program: Sequence[str],
    port: int,
    agent_variables: Mapping[str, str] | None = None,
) -> list[Login]:
    """Return each host's login. ``args`` are the command line's options, and ``port`` is the controller's.

    ``agent_variables`` are the environment variables that ``options`` lacks, because only the agents read them.
    """
    environ = _build_environ(options, agent_variables)
    shared = _select_sent_variables(plan, environ)
    job = _describe_job(plan, options, args, program, port)

    ssh = _find_ssh(options)
    python = options[opt.REMOTE_PYTHON] or sys.executable
    # BatchMode does not reach the ssh that ProxyJump starts.
    ssh_environ = environ | {"SSH_ASKPASS_REQUIRE": "never"}
    is_flodl_program = plan.nnodes is None

    logins = []
    for index, host in enumerate(plan.hosts):
        variables = {**shared, **host.environ}
        if is_local(host):
            address = plan.controller.interface or plan.address or LOOPBACK
            wait_secs = 0
            argv = [sys.executable, *command.BOOTSTRAP]
            own_environ = environ
        else:
            if is_flodl_program:
                # As in flodl.
                host = replace(host, ssh_options=(*host.ssh_options, "-oStrictHostKeyChecking=accept-new"))  # noqa: PLW2901
            address = LOOPBACK if host.has_tunnel else plan.address
            wait_secs = _compute_outage_wait(plan, address)
            argv = command.build_ssh_command(ssh, host, python, variables, port, read_connect_secs(options), wait_secs)
            own_environ = ssh_environ

        setup = {
            "directory": encode_text(host.directory or _find_directory(environ)),
            "environ": [[encode_text(name), encode_text(text)] for name, text in variables.items()],
            "library": encode_text(host.library),
            "sends_keepalives": bool(wait_secs),
        }
        place = {"host": host.name, "index": index, "address": address, "slots": host.slots, "devices": host.devices}
        link = {"has_tunnel": host.has_tunnel, "sends_keepalives": bool(wait_secs)}
        logins.append(Login(host, argv, own_environ, setup, job | place | link))
    return logins


def _build_environ(options: OptionReader, agent_variables: Mapping[str, str] | None) -> dict[str, str]:
    """Return the environment for the processes that start on this machine: ssh and the local agent."""
    # Under srun, the entry for this machine must not take itself for a task of the step.
    environ = {name: text for name, text in options.environ.items() if not name.startswith("SLURM_STEP")}
    environ |= agent_variables or {}
    environ.pop(TOKEN_VARIABLE, None)
    environ.pop(environment_name(NOTIFY.name), None)
    return environ


def _select_sent_variables(plan: Plan, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that every host receives. For a flodl program, these are only flodl-tw's settings."""
    shared = command.select_shared_variables(environ)
    if plan.nnodes is not None:
        return shared
    sent = (f"{ENVIRONMENT_PREFIX}*", SCALE_VARIABLE, "LOGLEVEL")
    return {name: text for name, text in shared.items() if command.matches_any(name, sent)}


def _describe_job(
    plan: Plan, options: OptionReader, args: Mapping[str, object], program: Sequence[str], port: int
) -> dict[str, object]:
    """Return the part of ``Login.job`` that is the same for every host."""
    assert plan.controller.token is not None
    sent = {name: value for name, value in args.items() if value is not None and name != NOTIFY.name}
    return {
        "args": {name: encode_text(str(value)) for name, value in sent.items()},
        "program": list(map(encode_text, program)),
        "token": plan.controller.token.hex(),
        "port": port,
        "nnodes": plan.nnodes,
        "run_id": plan.controller.run.required_run_id,
        "connect_secs": read_connect_secs(options),
    }


def _compute_outage_wait(plan: Plan, address: str) -> int:
    """Return the seconds for which ssh waits out an outage of a host that reaches the controller at ``address``."""
    outage_secs = plan.controller.run.outage_secs
    # Behind a forwarded port, the controller cannot see an outage.
    if not outage_secs or _is_loopback(address):
        return 0
    return compute_max_wait(outage_secs)


def _find_directory(environ: Mapping[str, str]) -> str:
    """Return the working directory as the shell spells it. A symbolic link may lead elsewhere on another host."""
    path = environ.get("PWD", "")
    try:
        is_current = os.path.isabs(path) and os.path.isdir(path) and os.path.samefile(path, ".")
        return path if is_current else os.getcwd()
    except OSError as error:
        raise SettingError("the working directory", "", str(error.strerror), "change to another one") from None
