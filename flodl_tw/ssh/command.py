"""The command that starts a host, the variables that the host receives, and the meaning of ssh's errors."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Final

from flodl_tw.config.hostfile import SshHost
from flodl_tw.core.addresses import LOOPBACK
from flodl_tw.core.environ import SYSTEMD_VARIABLES, is_launcher_variable
from flodl_tw.core.formatting import format_exit_code
from flodl_tw.ssh.records import build_python_arguments

BOOTSTRAP: Final = build_python_arguments("flodl_tw.ssh.bootstrap", "main")
SSH_FAILED: Final = 255
GPU_MASKS: Final = ("*_VISIBLE_DEVICES", "*_VISIBLE_MODULES", "GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK")
LOCAL_VARIABLES: Final = (
    *("HOME", "USER", "LOGNAME", "SHELL", "HOST", "HOSTNAME", "PWD", "OLDPWD", "SHLVL", "_", "MAIL", "TMPDIR"),
    *("DISPLAY", "XAUTHORITY", "DBUS_*", "KRB5CCNAME", "TMUX*", "SSH_*", "XDG_*", "BASH_FUNC_*", "SLURM_*", "SLURMD_*"),
    *("FLODL_HOST_NAME", "FLODL_JOIN_TOKEN", "FLODL_INTERNAL_*", "TORCHELASTIC_ERROR_FILE"),
    *GPU_MASKS,
    *SYSTEMD_VARIABLES,
)
"""Patterns for the variables that describe this machine or this login, and so are not sent to other hosts."""

_INSTALL: Final = "install flodl-tw there at the same path, or pass --remote-python"
_DROPPED: Final = r"(kex|ssh)_exchange_identification|Connection (closed|reset) by \S+ port"
_DENIED: Final = r"Permission denied|authentication failures|Host key verification failed"
_DISCONNECTED: Final = re.compile(
    rb"^(client_loop: |packet_write_wait: |Timeout, server |Read from remote host |Connection to \S+ closed).*\r\n",
    re.M,
)
_SSH_ERRORS: Final = (
    (r"Host key for .* has changed", "confirm the new key with the host's administrator, and update known_hosts"),
    (r"Host key verification failed", "run ssh {target} once, to check and accept its key"),
    (r"Permission denied", "ssh cannot ask for a password here; run ssh-copy-id {target}, or ssh-add your key"),
    (r"Could not resolve hostname", "check the name, or give it a HostName in ~/.ssh/config"),
    (r"remote port forwarding failed", "free that port on the host, and check that its sshd has AllowTcpForwarding"),
    (r"connect to host|timed out", "check that the host is up, and that ssh {target} reaches it"),
)
"""OpenSSH's messages, with the fix for each. The first match counts."""


def matches_any(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def select_shared_variables(environ: Mapping[str, str]) -> dict[str, str]:
    return {
        name: text
        for name, text in environ.items()
        if not matches_any(name, LOCAL_VARIABLES)
        # The other variables of torchrun are settings, or are replaced for each rank.
        and (name.startswith("TORCHELASTIC_") or not is_launcher_variable(name))
    }


def build_ssh_arguments(host: SshHost, python: str, port: int, connect_secs: int) -> list[str]:
    """Return the arguments of ssh. For each option, ssh uses the first value, and ``~/.ssh/config`` comes last."""
    options = ["BatchMode=yes", "RemoteCommand=none", f"ConnectTimeout={connect_secs}"]
    options += [f"ServerAliveInterval={connect_secs}", "ServerAliveCountMax=3"]
    tunnel = []
    if host.has_tunnel:
        # A shared connection would keep the port open after the job.
        tunnel = ["-oControlPath=none", "-oExitOnForwardFailure=yes", f"-R{LOOPBACK}:{port}:{LOOPBACK}:{port}"]
    # Only the host's shell knows its home directory.
    path = "~/" + shlex.quote(python[2:]) if python.startswith("~/") else shlex.quote(python)
    command = f"exec {path} {shlex.join(BOOTSTRAP)}"
    return ["-T", *tunnel, *host.ssh_options, *(f"-o{option}" for option in options), "--", host.target, command]


def is_dropped(status: int, lines: Sequence[str]) -> bool:
    """Return whether sshd closed the connection before the login, as it does beyond ``MaxStartups``."""
    text = "\n".join(lines)
    is_explained = any(re.search(pattern, text) for pattern, _ in _SSH_ERRORS)
    return status == SSH_FAILED and not is_explained and re.search(_DROPPED, text) is not None


def is_denied(status: int, lines: Sequence[str]) -> bool:
    """Return whether the host rejected the user's key, or ssh rejected the host's."""
    return status == SSH_FAILED and re.search(_DENIED, "\n".join(lines)) is not None


def remove_disconnect_notices(stderr: bytes) -> bytes:
    """Remove ssh's messages about a broken connection. The launcher reports that, with the host's name."""
    return _DISCONNECTED.sub(b"", stderr) if stderr.endswith(b"\r\n") else stderr


def explain_failure(host: SshHost, status: int, lines: Sequence[str]) -> str:
    """Return the problem and the fix for a host that printed ``lines`` and exited before its agent had started."""
    last = lines[-1].rstrip(".") if lines else f"ssh exited with {format_exit_code(status)}"
    if status > 0 and status != SSH_FAILED:
        return f"cannot run flodl-tw ({last}); {_INSTALL}"
    for pattern, fix in _SSH_ERRORS:
        for line in lines:
            if re.search(pattern, line):
                return f"{line.rstrip('.')}; {fix.format(target=host.target)}"
    return f"{last}; check that ssh {host.target} can run a command without a prompt"
