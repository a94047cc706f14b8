"""A network namespace that stands in for a remote host."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from tests.loopback.process import WAIT, Client, until

CLONE_NEWNET = 0x40000000
NEAR, FAR = "169.254.77.1", "169.254.77.2"
Result = TypeVar("Result")


def find_skip_reason() -> str:
    for tool in ("unshare", "nsenter", "ip"):
        if shutil.which(tool) is None:
            return f"{tool} is not installed (util-linux, iproute2)"
    if subprocess.run(["unshare", "-n", "ip", "link", "set", "lo", "up"], capture_output=True).returncode:
        return "this user cannot create a network namespace"
    return ""


class Namespace:
    """A network namespace, kept alive by an idle process."""

    def __init__(self) -> None:
        self.holder = subprocess.Popen(["unshare", "-n", "cat"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
        own = os.readlink("/proc/self/ns/net")
        until(lambda: os.readlink(f"/proc/{self.holder.pid}/ns/net") != own, "the namespace")
        self.enter = ("nsenter", f"--net=/proc/{self.holder.pid}/ns/net")
        self.ip("link", "set", "lo", "up")

    def ip(self, *argv: str) -> None:
        subprocess.run([*self.enter, "ip", *argv], check=True, capture_output=True, timeout=WAIT)

    def call_inside(self, function: Callable[[], Result]) -> Result:
        """Call ``function`` in the namespace. Sockets that it creates stay there."""
        results: list[Result] = []

        def enter_and_call() -> None:
            with Path(f"/proc/{self.holder.pid}/ns/net").open() as namespace:
                if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                    raise OSError(ctypes.get_errno(), "setns")
            results.append(function())

        # setns affects only the calling thread.
        thread = threading.Thread(target=enter_and_call)
        thread.start()
        thread.join(WAIT)
        return results[0]

    def join_from(self, port: int, address: str) -> Client:
        return self.call_inside(lambda: Client(port, address))

    def close(self) -> None:
        self.holder.kill()
        self.holder.wait()
        assert self.holder.stdin is not None
        self.holder.stdin.close()


SKIP_REASON = find_skip_reason()
