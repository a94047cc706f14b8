"""The command that starts a host, the variables that the host receives, and the meaning of ssh's errors."""

from __future__ import annotations

import math
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Final

from flodl_tw.config.hostfile import SshHost
from flodl_tw.core.addresses import LOOPBACK
from flodl_tw.core.environ import SYSTEMD_VARIABLES, is_launcher_variable
from flodl_tw.core.formatting import format_exit_code
from flodl_tw.ssh.client_config import list_overrides
from flodl_tw.ssh.records import build_python_arguments

BOOTSTRAP: Final = build_python_arguments("flodl_tw.ssh.bootstrap", "main")
SSH_FAILED: Final = 255
ALIVE_COUNT: Final = 3
"""By default, ssh exits one interval after this many of its keepalives have had no reply."""
GPU_MASKS: Final = ("*_VISIBLE_DEVICES", "*_VISIBLE_MODULES", "GPU_DEVICE_ORDINAL", "ZE_AFFINITY_MASK")
LOCAL_VARIABLES: Final = (
    "HOME",
    "USER",
    "LOGNAME",
    "SHELL",
    "HOST",
    "HOSTNAME",
    "PWD",
    "OLDPWD",
    "SHLVL",
    "_",
    "MAIL",
    "TMPDIR",
    "DISPLAY",
    "XAUTHORITY",
    "DBUS_*",
    "KRB5CCNAME",
    "TMUX*",
    "SSH_*",
    "XDG_*",
    "BASH_FUNC_*",
    "SLURM_*",
    "SLURMD_*",
    "FLODL_HOST_NAME",
    "FLODL_JOIN_TOKEN",
    "FLODL_INTERNAL_*",
    "TORCHELASTIC_ERROR_FILE",
    "TMP",
    "TEMPDIR",
    "PBS_*NODENUM",
    "PBS_TASKNUM",
    "POD_IP",
    "POD_NAME",
    "VLLM_HOST_IP",
    "SGLANG_HOST_IP",
    "NCCL_HOSTID",
    "CUDA_MPS_*_DIRECTORY",
    *GPU_MASKS,
    *SYSTEMD_VARIABLES,
)
"""Patterns for the variables that describe this machine or this login, and so are not sent to other hosts."""
PYTHON_PATHS: Final = ("PYTHONPATH", "PYTHONHOME", "PYTHONUSERBASE")
MAX_SHOWN_LINES: Final = 3

_INSTALL: Final = "install flodl-tw there at the same path, or pass --remote-python"
_DROPPED: Final = r"(kex|ssh)_exchange_identification|Connection (closed|reset) by \S+ port"
_CONSEQUENCE: Final = rf"{_DROPPED}|^Disconnected from|^stdio forwarding failed"
_ACCOUNT_REFUSED: Final = r"Access denied (by|for) |Your account has expired"
"""PAM's reasons for closing the connection. Other text may be a jump host's banner or a harmless warning."""
_POST_QUANTUM_WARNING: Final = (
    "** WARNING: connection is not using a post-quantum",
    '** This session may be vulnerable to "store now',
    "** The server may need to be upgraded.",
)
"""The lines that OpenSSH 10.1 prints at every login to an older server. A banner can start with asterisks too."""
_SKIPPED_KEY: Final = r"^Load key |^no such identity"
_DENIED: Final = r"Permission denied|authentication failures|Host key verification failed"
_DISCONNECTED: Final = re.compile(
    rb"^(client_loop: |packet_write_wait: |Timeout, server |Read from remote host |Connection to \S+ closed).*\r\n",
    re.M,
)
# The texts are those of the ssh client, checked against OpenSSH 9.2.
_SSH_ERRORS: Final = (
    (
        # OpenSSH 8.0 starts with the key's type.
        r"Host key for .* has changed|host key for .* has changed and you have requested strict checking",
        "confirm the new key with the host's administrator, and update known_hosts",
    ),
    (r"Host key verification failed", "run ssh {target} once, to check and accept its key"),
    (
        r"Too many authentication failures",
        "name the host's key in ~/.ssh/config, with IdentityFile and IdentitiesOnly yes",
    ),
    (_SKIPPED_KEY, "check that key, and IdentityFile in ~/.ssh/config"),
    (r"line 0: Bad configuration option: remotecommand", "put the ssh of OpenSSH 7.6 or later first on PATH"),
    (r"Bad owner or permissions|\bline \d+: Bad ", "correct that file"),
    (r"Permission denied \(", "ssh cannot ask for a password here; run ssh-copy-id {target}, or ssh-add your key"),
    (r"Could not resolve hostname", "check the name, or give it a HostName in ~/.ssh/config"),
    (r"open failed|Stdio forwarding request failed", "check the name, and that the jump host can and may reach it"),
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


def build_ssh_command(
    ssh: str, host: SshHost, python: str, environ: Mapping[str, str], port: int, connect_secs: int, wait_secs: int = 0
) -> list[str]:
    """Return the command line of ssh, which waits at least ``wait_secs`` for a host that has become unreachable.

    For each option, ssh uses the first value, and ``~/.ssh/config`` comes last. Linux's ``tcp_retries2`` can still
    end the connection after about 15 minutes.
    """
    overrides = [f"-o{option}" for option in list_overrides(ssh, host)]
    tunnel = [f"-R{LOOPBACK}:{port}:{LOOPBACK}:{port}", "-oClearAllForwardings=no"] if host.has_tunnel else []
    # With X11 forwarding, the hosts would compete for the lock of a shared ~/.Xauthority.
    defaults = ["-oBatchMode=yes", "-oLogLevel=INFO", "-oForwardX11=no", f"-oConnectTimeout={connect_secs}"]
    alive_count = max(ALIVE_COUNT, math.ceil(wait_secs / connect_secs))
    defaults += [f"-oServerAliveInterval={connect_secs}", f"-oServerAliveCountMax={alive_count}"]
    # Only the host's shell knows its home directory.
    path = "~/" + shlex.quote(python[2:]) if python.startswith("~/") else shlex.quote(python)
    # env would take a path that contains = for a variable.
    if "=" not in python and (variables := _list_search_paths(environ)):
        path = f"env {shlex.join(variables)} {path}"
    command = f"exec {path} {shlex.join(BOOTSTRAP)}"
    return [ssh, "-T", *tunnel, *overrides, *host.ssh_options, *defaults, "--", host.target, command]


def _list_search_paths(environ: Mapping[str, str]) -> list[str]:
    """Return the assignments that Python may need to start and to find flodl-tw, before the environment arrives."""
    # A Python from ``module load`` often needs them.
    assignments = [
        f"{name}={':'.join(map(os.path.abspath, filter(None, environ[name].split(':'))))}"
        for name in (*PYTHON_PATHS, "LD_LIBRARY_PATH")
        if environ.get(name)
    ]
    # tcsh and fish interpret these characters even in single quotes.
    return [text for text in assignments if not re.search(r"[!\\\n]", text)]


def is_dropped(status: int, lines: Sequence[str]) -> bool:
    """Return whether sshd closed the connection before the login, as it does beyond ``MaxStartups``."""
    # ssh tries the next key, and reports a denial if none works.
    reasons = (line for line in lines if not re.match(_SKIPPED_KEY, line))
    is_explained = any(_is_known_error(line) or re.match(_ACCOUNT_REFUSED, line) for line in reasons)
    return status == SSH_FAILED and not is_explained and re.search(_DROPPED, "\n".join(lines)) is not None


def _is_known_error(line: str) -> bool:
    return any(re.search(pattern, line) for pattern, _ in _SSH_ERRORS)


def _remove_consequences(lines: Sequence[str]) -> list[str]:
    """Return the lines other than those that only say that the connection has closed."""
    return [line for line in lines if _is_known_error(line) or not re.search(_CONSEQUENCE, line)]


def is_denied(status: int, lines: Sequence[str]) -> bool:
    """Return whether the host rejected the user's key, or ssh rejected the host's."""
    return status == SSH_FAILED and re.search(_DENIED, "\n".join(lines)) is not None


def remove_disconnect_notices(stderr: bytes) -> bytes:
    """Remove ssh's messages about a broken connection. The launcher reports that, with the host's name."""
    return _DISCONNECTED.sub(b"", stderr) if stderr.endswith(b"\r\n") else stderr


def explain_failure(host: SshHost, status: int, lines: Sequence[str]) -> str:
    """Return the problem and the fix for a host that printed ``lines`` and exited before its agent had started."""
    lines = [line for line in lines if not line.startswith(_POST_QUANTUM_WARNING)]
    last = lines[-1].rstrip(".") if lines else f"ssh exited with {format_exit_code(status)}"
    if status > 0 and status != SSH_FAILED:
        return f"cannot run flodl-tw ({last}); {_INSTALL}"
    causes = list(filter(_is_known_error, lines)) or _remove_consequences(lines) or [last]
    fixes = (fix for pattern, fix in _SSH_ERRORS if any(re.search(pattern, line) for line in causes))
    fix = next(fixes, "check that ssh {target} can run a command without a prompt")
    return "; ".join([*(line.rstrip(".") for line in causes[-MAX_SHOWN_LINES:]), fix.format(target=host.target)])
