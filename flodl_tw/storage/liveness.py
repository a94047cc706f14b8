"""Identifies the process that writes a record, so that a reader can tell whether an unfinished job is alive."""

from __future__ import annotations

import os
import socket
import time
from contextlib import suppress
from typing import Final

from flodl_tw.core.formatting import format_duration
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.status.report import CUT_OFF, RUNNING, read_secs
from flodl_tw.core.status.timeline import UNKNOWN
from flodl_tw.util import proc

STALE_SECS: Final = 120
"""Allows for the time between saves, NFS attribute caching and clock differences."""
CLOCK_BOOTTIME: Final = 7
"""Linux's number for this clock, which conda's Python does not define."""


def identify_machine() -> str | None:
    """Return an ID that processes share only if PIDs mean the same to them."""
    with suppress(OSError):
        return f"{proc.read_boot_id()} {proc.read_link('self', 'ns/pid')}"
    return None


def read_start_ticks(pid: int) -> int | None:
    """Return a live process's start time, which distinguishes it from a later one with its PID."""
    with suppress(OSError):
        stat = proc.read_stat(pid)
        return None if stat.state == "Z" else stat.start_ticks
    return None


def describe_writer(now: float) -> dict[str, object]:
    """Return the ``writer`` object for a record that this process saves at the Unix time ``now``."""
    pid = os.getpid()
    return {
        "hostname": socket.gethostname(),
        "machine": identify_machine(),
        "pid": pid,
        "start_ticks": read_start_ticks(pid),
        "time": now,
    }


def _has_rebooted(writer: Fields) -> bool:
    """Return whether this machine saved the record during an earlier boot."""
    machine = writer.values.get("machine")
    current = identify_machine()
    if not isinstance(machine, str) or current is None or writer.get_str("hostname") != socket.gethostname():
        return False

    has_new_boot_id = machine.partition(" ")[0] != current.partition(" ")[0]
    try:
        booted_at = time.time() - time.clock_gettime(CLOCK_BOOTTIME)
    except OSError:
        return False
    # Containers on different machines can share a host name, but a live job keeps saving its record.
    return has_new_boot_id and read_secs(writer, "time") < booted_at


def check_writer(writer: Fields) -> tuple[str, str | None]:
    """Return the result and reason for a run that has recorded none."""
    age = max(0, int(time.time() - read_secs(writer, "time")))
    last = f"last recorded {format_duration(age)} ago on {writer.get_str('hostname')}"
    if _has_rebooted(writer):
        return CUT_OFF, f"its machine has rebooted; {last}"

    machine = writer.values.get("machine")
    ticks = writer.values.get("start_ticks")
    if machine is None or ticks is None or machine != identify_machine():
        guess = "is probably still running" if age < STALE_SECS else "probably ended without a result"
        return UNKNOWN, f"{last}, so it {guess}; its process cannot be checked from here"

    if read_start_ticks(writer.get_int("pid")) == ticks:
        return RUNNING, last
    return CUT_OFF, f"the job ended without a result: it was killed, or could not write one; {last}"
