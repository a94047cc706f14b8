"""The systemd readiness and watchdog protocol (sd_notify)."""

from __future__ import annotations

import contextlib
import os
import socket
from collections.abc import Mapping
from typing import Final

from twisted.internet.interfaces import IReactorTime

from flodl_tw.util.timers import create_loop

_SEND_TIMEOUT_SECS: Final = 1.0


class SystemdNotifier:
    """Notifies the service manager. Does nothing if NOTIFY_SOCKET is unset."""

    def __init__(self, environ: Mapping[str, str]) -> None:
        address = environ.get("NOTIFY_SOCKET", "")
        # A leading @ denotes an abstract socket.
        self._address = f"\0{address[1:]}" if address.startswith("@") else address
        usec = environ.get("WATCHDOG_USEC", "")
        is_watched = environ.get("WATCHDOG_PID") in (None, str(os.getpid()))
        self._watchdog_secs = int(usec) / 1_000_000 if usec.isdecimal() and is_watched else 0.0

    def notify_ready(self, clock: IReactorTime) -> None:
        """Report readiness, then ping the watchdog at twice the required rate."""
        self._notify("READY=1")
        if self._watchdog_secs:
            heartbeat = create_loop(clock, self._notify, "WATCHDOG=1")
            heartbeat.start(self._watchdog_secs / 2)

    def _notify(self, state: str) -> None:
        if not self._address:
            return
        # The service manager may have exited.
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.settimeout(_SEND_TIMEOUT_SECS)
            sock.sendto(state.encode(), self._address)
