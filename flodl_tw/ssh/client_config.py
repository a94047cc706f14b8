"""Reads the user's ssh configuration for each host, and overrides the settings that would break a job.

The user's forwardings apply, but a port that is in use causes only a warning. ``command.build_ssh_command`` also turns
off ``RequestTTY`` and ``ForwardX11``, sets ``BatchMode`` and the timeouts, and limits ``LogLevel`` to ``INFO``.

The overrides reach the ssh of a host's ``ProxyJump``, and of a ``ProxyCommand`` that starts with ``ssh``. If a script
or the jump host's own ``ProxyJump`` starts a further ssh, that one needs ``ControlMaster no`` or ``ControlPersist``.
"""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from flodl_tw.config.hostfile import SshHost

QUERY_SECS: Final = 5
MAX_QUERIES: Final = 16
# The options in these tables come from ssh_config(5), checked against OpenSSH 9.2.
_ALWAYS: Final = (
    # The end of our session would end those that share it. An existing master is still used.
    "ControlMaster=no",
    # Only one login can listen on the port of a LocalForward or DynamicForward.
    "ExitOnForwardFailure=no",
    "RemoteCommand=none",
    "VisualHostKey=no",
)
_IF_KNOWN: Final = ("StdinNull=no", "SessionType=default", "ForkAfterAuthentication=no")
"""Clients before OpenSSH 8.7 refuse these options."""
_JUMP_OPTIONS: Final = ("-oControlMaster=no", "-oLogLevel=INFO", "-oVisualHostKey=no")
"""A jump host's failure to reach the next host is logged at the level INFO."""
_HOP: Final = re.compile(r"(?:ssh://)?(?:(.*)@)?\[?(.*?)\]?(?::(\d+))?")


def query_configs(ssh: str, hosts: Sequence[SshHost], environ: Mapping[str, str]) -> list[str]:
    """Return the output of ``ssh -G`` for each host. It is empty after an error, which the login then reports."""

    def query(host: SshHost) -> str:
        try:
            return subprocess.run(  # noqa: S603
                # Some settings are errors without a command. With -G, ssh does not run it.
                [ssh, "-G", "-oRemoteCommand=none", *host.ssh_options, "--", host.target, "true"],
                stdin=subprocess.DEVNULL,
                capture_output=True,
                env=environ,
                timeout=QUERY_SECS,
                # Without a terminal, the command of a Match exec cannot prompt.
                start_new_session=True,
                check=True,
            ).stdout.decode(errors="surrogateescape")
        except (OSError, subprocess.SubprocessError):
            return ""

    with ThreadPoolExecutor(MAX_QUERIES) as pool:
        return list(pool.map(query, hosts))


def forwards_to(host: SshHost, port: int) -> bool:
    """Return whether a RemoteForward lets the host's users reach ``port``. A SOCKS proxy has the port 0."""
    return re.search(rf"^remoteforward .*:(0|{port})$", host.ssh_config, re.M) is not None


def list_overrides(ssh: str, host: SshHost) -> list[str]:
    """Return the options that take precedence over the user's."""
    config = dict(re.findall(r"^(\w+) (.*)", host.ssh_config, re.M))
    options = [*_ALWAYS, *(option for option in _IF_KNOWN if option.partition("=")[0].lower() in config)]
    if host.has_tunnel:
        # A shared connection would keep the port open after the job. ssh logs a failed tunnel at the level INFO.
        options += ["ControlPath=none", "LogLevel=INFO"]
    elif config.get("loglevel") in ("SILENT", "QUIET", "FATAL", "ERROR"):
        options.append("LogLevel=ERROR")
    # The ssh for a jump host reads the same configuration, but does not inherit our options.
    if "proxyjump" in config:
        options.append(f"ProxyCommand={_build_jump_command(ssh, config['proxyjump'].split(','))}")
        # Since OpenSSH 9.6, %C in the path depends on ProxyJump.
        if "controlpath" in config:
            options.append(f'ControlPath="{config["controlpath"]}"')
    elif found := re.fullmatch(r"((?:\S*/)?ssh) +(.*)", config.get("proxycommand", "")):
        # -q would override LogLevel. Without -W, it may be an option of a remote nc.
        arguments = f" {found[2]} ".replace(" -qW", " -W")
        arguments = arguments.replace(" -q ", " ") if " -W" in arguments else arguments
        options.append(f"ProxyCommand={found[1]} {shlex.join(_JUMP_OPTIONS)} {arguments.strip()}")
    return options


def _build_jump_command(ssh: str, hops: Sequence[str]) -> str:
    """Return the ProxyCommand that ssh would derive from ProxyJump, with our options."""
    found = _HOP.fullmatch(hops[-1])
    assert found is not None
    user, name, port = found.groups()
    words = [ssh, *_JUMP_OPTIONS, *(["-l", user] if user else []), *(["-p", port] if port else [])]
    if hops[:-1]:
        words.append("-oProxyCommand=" + _build_jump_command(ssh, hops[:-1]).replace("%", "%%"))
    return shlex.join([*words, "-W", "[%h]:%p", "--", name])
