"""Keeps a script's listening sockets off the machine's network."""

from __future__ import annotations

import os
import subprocess
import sys


def isolate_network() -> None:
    """Restart in a new network namespace if that is permitted, because launchers can listen on all interfaces."""
    if "NETWORK_ISOLATED" in os.environ:
        return
    if subprocess.run("unshare -rn ip link set lo up", shell=True, capture_output=True).returncode:
        print("cannot create a network namespace; using this machine's network", file=sys.stderr)
        return
    command = ["unshare", "-rn", "sh", "-c", 'ip link set lo up && exec "$@"', "sh", sys.executable, *sys.orig_argv[1:]]
    os.execvpe(command[0], command, os.environ | {"NETWORK_ISOLATED": "1"})
