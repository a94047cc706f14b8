"""Merges a rank's stdout and stderr into the output that ``logs``, the dashboard and the report show."""

from __future__ import annotations

from typing import Final

from flodl_tw.agent.workers.output import PlainBuffer
from flodl_tw.core.output_tail import OutputTail, find_bar
from flodl_tw.util.output_writer import STDERR, STDOUT

MAX_BAR_BYTES: Final = 2048


class OutputRecorder:
    """Records the streams without the console's prefixes, which turn each redraw of a progress bar into a line."""

    def __init__(self, tail: OutputTail) -> None:
        self._tail = tail
        self._buffers = {STDOUT: PlainBuffer(), STDERR: PlainBuffer()}
        self._unfinished = b""
        """The end of the last line, unless that line is complete."""
        self._stream = STDOUT
        """The stream that wrote it."""

    def feed(self, stream: int, data: bytes) -> None:
        self._append(stream, self._buffers[stream].feed(data))

    def flush(self, stream: int) -> None:
        self._append(stream, self._buffers[stream].flush_partial())

    def _append(self, stream: int, data: bytes) -> None:
        if not data:
            return
        if self._unfinished and stream != self._stream:
            bar = self._unfinished[find_bar(self._unfinished) :]
            if bar and data.endswith(b"\n"):
                # Move the bar below the other stream's lines, as tqdm.write does on a terminal.
                self._tail.append(b"\r" + data + bar)
                return
            self._tail.append(b"\r" if bar else b"\n")
            self._unfinished = b""
        self._tail.append(data)
        self._stream = stream
        self._unfinished = (self._unfinished + data)[-MAX_BAR_BYTES:].rpartition(b"\n")[2]
