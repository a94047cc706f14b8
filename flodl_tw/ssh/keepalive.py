"""The process that shows the launcher that a host is reachable, where ssh's own limit is too long for that.

Like sshd's replies to ``ServerAliveInterval``, its keepalives do not depend on the agent, which may be importing its
modules from a slow file system, or be frozen or killed while its ranks save.
"""

from __future__ import annotations

import os
import select
import signal
import time
from contextlib import suppress
from functools import partial
from typing import Final

from flodl_tw.ssh.records import HOST_KEEPALIVE, HOST_KEEPALIVE_SECS
from flodl_tw.util import proc

POLL_SECS: Final = 0.02
IGNORED_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
"""A signal to all of the job's processes must not end the keepalives before the ranks have saved."""


def start_keepalives() -> None:
    """Fork a process that writes keepalives to stderr until no other process has that stream. Raise OSError."""
    reader, writer = os.pipe()
    if os.fork():
        os.close(reader)
        # The agent inherits this end, which closes when it exits.
        os.set_inheritable(writer, True)
        return
    try:
        os.close(writer)
        _send_keepalives(reader)
    finally:
        os._exit(0)


def _send_keepalives(agent_pipe: int) -> None:
    for number in IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    stream = os.dup(2)
    os.closerange(0, 3)
    signal.signal(signal.SIGALRM, partial(_send, stream))
    signal.setitimer(signal.ITIMER_REAL, HOST_KEEPALIVE_SECS, HOST_KEEPALIVE_SECS)
    os.read(agent_pipe, 1)
    # The guardian of a killed agent keeps the session open until it has stopped the ranks.
    name = proc.read_link("self", f"fd/{stream}")
    pids = proc.list_pids()
    while pids := [pid for pid in pids if _has_stderr(pid, name)]:
        time.sleep(POLL_SECS)


def _send(stream: int, *_: object) -> None:
    # During an outage, sshd stops reading, and a blocked write would keep this process from exiting.
    if select.select([], [stream], [], 0)[1]:
        os.write(stream, HOST_KEEPALIVE)


def _has_stderr(pid: int, name: str) -> bool:
    with suppress(OSError):
        return proc.read_link(pid, "fd/2") == name
    return False
