"""Keeps a stream open for a process that outlives its round, which would otherwise die when it next prints."""

from __future__ import annotations

import os
import select
import stat
import subprocess
from contextlib import suppress
from typing import Final

SCRIPT: Final = "exec 3<&0; (cat; exec cat >/dev/null) <&3 &"
"""The second ``cat`` takes over if the destination fails, as a closed terminal does."""


def can_outlive_agent(descriptor: int) -> bool:
    """Return whether output may go there after the agent's exit. The reader of a pipe or socket would wait for it."""
    with suppress(OSError):
        return os.isatty(descriptor) or stat.S_ISREG(os.fstat(descriptor).st_mode)
    return False


def relay_output(reader: int, destination: int | None) -> None:
    """Copy ``reader`` to ``destination``, or discard its data, until its last writer has closed it."""
    poller = select.poll()
    poller.register(reader, select.POLLHUP)
    if poller.poll(0):
        return

    with suppress(OSError):
        os.set_blocking(reader, True)
        subprocess.call(  # noqa: S603
            ["/bin/sh", "-c", SCRIPT],
            stdin=reader,
            stdout=subprocess.DEVNULL if destination is None else destination,
            stderr=subprocess.DEVNULL,
            cwd="/",
            env={"PATH": os.pathsep.join((os.defpath, *os.get_exec_path()))},
            start_new_session=True,
        )
