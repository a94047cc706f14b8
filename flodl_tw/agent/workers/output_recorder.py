"""Merges a rank's stdout and stderr into the output that ``logs``, the dashboard and the report show."""

from __future__ import annotations

from typing import Final

from flodl_tw.agent.workers.output import PlainBuffer
from flodl_tw.core.output_tail import OutputTail, find_bar, format_lines
from flodl_tw.core.tokens import REDACTED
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
        self._has_moved = False
        """Whether that line is a bar that has been moved since its last redraw."""
        self._is_closed = False
        """Whether the console has ended that line, so that only a redraw continues it."""

    def feed(self, stream: int, data: bytes) -> None:
        self._append(stream, self._buffers[stream].feed(data))

    def flush(self, stream: int, *, closes_line: bool = False) -> None:
        self._append(stream, self._buffers[stream].flush_partial())
        self._is_closed |= closes_line and stream == self._stream

    def _append(self, stream: int, data: bytes) -> None:
        if not data:
            return
        bar = self._unfinished[find_bar(self._unfinished) :]
        if self._unfinished and not data.startswith((b"\n", b"\r\n")):
            if stream == self._stream:
                is_redraw = bool(bar) and (data.startswith(b"\r") or bar.endswith(b"\r"))
                # A token that directly followed the earlier text would not be recognized as a secret.
                if not is_redraw and (self._is_closed or self._would_expose_secret(bar, data)):
                    data = b"\n" + data
            elif bar.isspace():
                data = b"\r" + data
            elif bar and data.endswith(b"\n") and not self._has_moved:
                # Move the bar below these lines, as tqdm.write does. Moving an idle bar again would fill the tail.
                self._has_moved = True
                self._tail.append(b"\r" + data + bar)
                return
            else:
                data = b"\n" + data
        self._tail.append(data)
        self._stream = stream
        self._has_moved = False
        self._is_closed = False
        self._unfinished = (self._unfinished + data)[-MAX_BAR_BYTES:].rpartition(b"\n")[2]

    def _would_expose_secret(self, bar: bytes, data: bytes) -> bool:
        """Return whether appending ``data`` to a moved bar hides fewer secrets than starting a new line does.

        A new line is not always safer, because it can separate a password from its name.
        """
        if not self._has_moved:
            return False
        # Redacting a whole burst of output would block the reactor.
        line = data.partition(b"\n")[0]
        return _count_secrets(bar + line) < _count_secrets(bar + b"\n" + line)


def _count_secrets(data: bytes) -> int:
    return sum(line.count(REDACTED) for line in format_lines(data, ""))
