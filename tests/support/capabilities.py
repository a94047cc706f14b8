"""What this machine and this user can do. A test skips if the very thing that it tests is missing."""

from __future__ import annotations

import re
import socket
import subprocess
import unittest
from contextlib import suppress
from pathlib import Path

CAP_CHOWN = 1 << 0
CAP_SETUID = 1 << 7


def can_run(*argv: str, cwd: str | None = None) -> bool:
    """Return whether the program is installed, and the command succeeds."""
    try:
        return subprocess.run(argv, cwd=cwd, stdin=subprocess.DEVNULL, capture_output=True).returncode == 0
    except OSError:
        return False


def has_ipv6() -> bool:
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


def can_change_user() -> bool:
    """Return whether this process can act as other users. In a container, even root may be unable to."""
    with suppress(FileNotFoundError):
        mapped_users = sum(map(int, Path("/proc/self/uid_map").read_text().split()[2::3]))
        if mapped_users < 65535:
            return False
    effective = int(re.search(r"CapEff:\s+(\w+)", Path("/proc/self/status").read_text())[1], 16)
    return bool(effective & CAP_CHOWN and effective & CAP_SETUID)


needs_ipv6 = unittest.skipUnless(has_ipv6(), "this machine has no IPv6")
