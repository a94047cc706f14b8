"""Tells whether some processes are writing. The answer may only postpone a signal or an exit, and never cause one.

A process writes if it moves ``MIN_BYTES`` a second to storage, or through a file that it has open. Unless it may still
be training, pipes and connections count too. So does reading through a file, because /proc does not count the bytes of
an upload that uses ``send()``.
"""

from __future__ import annotations

import math
import os
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Final, NamedTuple

from flodl_tw.agent.workers.process_usage import MAX_IO_READ_SECS, is_waiting_for_storage
from flodl_tw.util import proc
from flodl_tw.util.threads import BoundedCaller

SAMPLE_SECS: Final = 1.0
MIN_BYTES: Final = 256 << 10
"""Logs, monitors and experiment trackers write less in a second."""
MIN_CPU_SHARE: Final = 0.1
PAUSE_SECS: Final = 10.0
"""The longest pause before or during a save, as between two files."""
MAX_WAIT_SECS: Final = 600.0


class Counters(NamedTuple):
    """The totals of one process. The first four include the children that it has reaped."""

    cpu_secs: float = 0
    stored: int = 0
    """The bytes for storage, including those of mapped files. Memory and some FUSE file systems are missing."""
    written: int = 0
    """The bytes of all calls of ``write()``."""
    read: int = 0
    write_offsets: Mapping[int, int] = {}
    read_offsets: Mapping[int, int] = {}
    """The position in each open file, by descriptor."""
    is_flushing: bool = False
    """Whether it waits for storage after large writes. Without those, the wait may be for a dead mount."""


def read_counters(pids: Collection[int]) -> dict[int, Counters]:
    """Return the counters of those processes that can be read. This can block."""
    found = {}
    for pid in pids:
        with suppress(OSError):
            found[pid] = _read_process(pid)
    return found


def _read_process(pid: int) -> Counters:
    stat = proc.read_stat(pid)
    io = proc.read_io(pid)
    stored = io.get("write_bytes", 0)
    written = io.get("wchar", 0)
    files = proc.read_offsets(pid)
    return Counters(
        cpu_secs=(stat.own_ticks + stat.reaped_ticks) / os.sysconf("SC_CLK_TCK"),
        stored=stored,
        written=written,
        read=io.get("rchar", 0),
        write_offsets={number: offset for number, offset, is_writable in files if is_writable},
        read_offsets={number: offset for number, offset, is_writable in files if not is_writable},
        is_flushing=max(stored, written) >= MIN_BYTES and _has_thread_in_storage(pid),
    )


def _has_thread_in_storage(pid: int) -> bool:
    for thread in proc.list_threads(pid):
        with suppress(OSError):
            if is_waiting_for_storage(thread, proc.read_stat(f"{pid}/task/{thread}").state):
                return True
    return False


def _count_advance(before: Mapping[int, int], after: Mapping[int, int]) -> int:
    """Return the bytes by which the positions have advanced. One that has moved back belongs to another file."""
    return sum(
        offset - last if (last := before.get(number, 0)) <= offset else offset for number, offset in after.items()
    )


class WriteWatcher:
    """Watches a changing set of processes. Call ``is_writing`` at least once a second.

    All reads of ``uploaders`` count. Those of other processes may be a monitor's, which polls /proc.
    """

    def __init__(self, now: float, uploaders: Collection[int] = ()) -> None:
        self.has_written = False
        self.is_overdue = False
        """Whether the processes were still writing when the wait reached its limit."""
        self.limit_at = now + MAX_WAIT_SECS
        self._uploaders = uploaders
        self._writing_until = now
        self._starting_until = now
        self._read_at = -math.inf
        self._counters: dict[int, Counters] = {}
        self._console_bytes = 0
        self._caller = BoundedCaller("writes", MAX_IO_READ_SECS)

    def expect_writes(self, now: float, secs: float) -> None:
        """Allow ``secs`` for the first write. Processes that compute, as while they import, get ``PAUSE_SECS``."""
        self._writing_until = max(self._writing_until, now + secs)
        self._starting_until = now + PAUSE_SECS

    def is_writing(self, pids: Collection[int], now: float, console_bytes: int, training: Collection[int] = ()) -> bool:
        """Return whether a save may be under way. ``console_bytes`` is the agent's total of their output.

        Those of ``pids`` that are in ``training`` may be exchanging gradients and batches.
        """
        is_last_chance = self._read_at < self._writing_until <= now
        if is_last_chance or now >= self._read_at + SAMPLE_SECS:
            self._sample(pids, now, console_bytes, training)

        is_writing = now < self._writing_until
        self.is_overdue = is_writing and now >= self.limit_at
        return is_writing and not self.is_overdue

    def _sample(self, pids: Collection[int], now: float, console_bytes: int, training: Collection[int]) -> None:
        secs = now - self._read_at
        self._read_at = now
        try:
            counters = self._caller.call(lambda: read_counters(pids))
        except TimeoutError:
            # One of the processes is waiting for storage, or the machine is overloaded.
            until = now + PAUSE_SECS if self.has_written else self._starting_until
            self._writing_until = max(self._writing_until, until)
            return

        file_bytes = 0
        all_bytes = self._console_bytes - console_bytes
        read_bytes = 0
        cpu_secs = 0.0
        for pid in counters.keys() & self._counters.keys():
            before = self._counters[pid]
            after = counters[pid]
            file_bytes += max(after.stored - before.stored, _count_advance(before.write_offsets, after.write_offsets))
            cpu_secs += after.cpu_secs - before.cpu_secs
            if pid not in training:
                all_bytes += after.written - before.written
                streamed = _count_advance(before.read_offsets, after.read_offsets)
                read_bytes += after.read - before.read if pid in self._uploaders else streamed
        self._counters = counters
        self._console_bytes = console_bytes

        is_flushing = any(each.is_flushing for pid, each in counters.items() if self.has_written or pid not in training)
        if is_flushing or max(file_bytes, all_bytes, read_bytes) >= MIN_BYTES * max(secs, SAMPLE_SECS):
            self.has_written = True
            self._writing_until = now + PAUSE_SECS
        elif cpu_secs >= MIN_CPU_SHARE * secs:
            self._writing_until = max(self._writing_until, min(now + 2 * SAMPLE_SECS, self._starting_until))
