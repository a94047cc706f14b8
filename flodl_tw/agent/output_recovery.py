"""Resumes the agent's output after a disk was full or unavailable, and fails a command whose stdout is incomplete.

The command fails even if the disk has recovered, but nothing restarts, and the report names the host. Any other failed
write, or a reader that leaves early as ``head`` does, does not change the exit status.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from twisted.internet.interfaces import IReactorTime

from flodl_tw.core.errors import TRANSIENT
from flodl_tw.core.wire.lost_stdout import StdoutLost
from flodl_tw.util.output_writer import STDERR, STDOUT, OutputWriter

if TYPE_CHECKING:
    from flodl_tw.agent.control.link import JoinLink

RETRY_SECS: Final = 2.0


def report_lost_stdout(sink: OutputWriter, link: JoinLink, is_finished: bool) -> None:
    """Tell the controller if stdout has lost output. ``is_finished`` means that the host's last rank has succeeded."""
    if is_finished:
        sink.flush_stdout_file()
    if (error := sink.take_stdout_error()) and link.is_extended:
        link.send_extension(StdoutLost(error))


def amend_status(status: int, sink: OutputWriter, log: Callable[[str, str], None]) -> int:
    """Return a command's exit status, once ``sink`` is closed. The ranks write to pipes, and see no error."""
    if status or sink.stdout_error is None:
        return status
    log(f"the ranks have finished, but their stdout is incomplete ({sink.stdout_error}); check its disk", "error")
    return TRANSIENT


class OutputRecovery:
    """Calls ``retry`` for descriptors that failed, and logs each outage once."""

    def __init__(self, clock: IReactorTime, retry: Callable[[int], None], log: Callable[[str, str], None]) -> None:
        self._clock = clock
        self._retry = retry
        self._log = log
        self._failing: dict[int, str] = {}

    def handle_error(self, descriptor: int, error: OSError) -> None:
        if error.errno in (errno.EPIPE, errno.EBADF):
            # These are permanent.
            return
        name = _describe(descriptor)
        if self._failing.get(descriptor) != name:
            self._failing[descriptor] = name
            source = "output" if descriptor in (STDOUT, STDERR) else "--log-dir"
            self._log(f"{source}: cannot write {name} ({error.strerror}); skipping it until it is writable", "warn")
        self._clock.callLater(RETRY_SECS, self._retry, descriptor)

    def handle_recovery(self, descriptor: int) -> None:
        if name := self._failing.pop(descriptor, None):
            self._log(f"{name} is writable again; some output was lost", "warn")


def _describe(descriptor: int) -> str:
    try:
        return os.readlink(f"/proc/self/fd/{descriptor}")
    except OSError:
        # The round has ended and closed the file.
        return "a log file"
