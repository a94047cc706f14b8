"""Merges a rank's stdout and stderr into the output that ``logs``, the dashboard and the report show.

Any line with several carriage returns counts as a progress bar. Each read stores at most one state of a bar, and the
controller reads rank 0 every 5 s. A bar of 160 columns therefore displaces all earlier lines in about 20 minutes, or in
4 under ``logs --follow``. So can four lines that are too long to keep whole, until they are read.
"""

from __future__ import annotations

from collections import deque

from flodl_tw.core.line_assembler import LineAssembler
from flodl_tw.core.long_lines import count_examined_bytes, shorten_line, shorten_lines
from flodl_tw.core.output_tail import ERASE_LINE, MAX_TAIL_BYTES, OutputTail, format_lines
from flodl_tw.util.output_writer import STDERR, STDOUT


class OutputRecorder(OutputTail):
    """A tail of whole lines. Each comes from one stream, so neither timing nor the other stream can split a secret.

    A read first appends a *preview* of the unfinished lines. It has the form of a progress bar, which later text
    replaces.
    """

    def __init__(self) -> None:
        super().__init__()
        self._streams = {STDOUT: LineAssembler(), STDERR: LineAssembler()}
        self._preview = b""
        """The preview with which the tail ends, if any."""
        self._unread: deque[bytes] = deque()
        """The lines since the last read. Redacting each long line as it arrives would slow a rank that prints many."""
        self._unread_size = 0

    def feed(self, stream: int, data: bytes) -> None:
        self._queue(self._streams[stream].feed(data))

    def finish(self) -> None:
        """Store the unfinished lines, because both streams have closed."""
        for stream, assembler in self._streams.items():
            self._queue(assembler.peek())
            self._streams[stream] = LineAssembler()

    def read(self, offset: int) -> tuple[int, bytes]:
        self._store_unread()
        preview = self._build_preview()
        rereads_preview = offset <= self.end - len(self._preview)
        if rereads_preview and preview.startswith(self._preview):
            # Repeating a growing line, such as a row of dots, would soon fill the tail.
            self.append(preview.removeprefix(self._preview))
        elif preview != self._preview or offset < self.end:
            self.append(preview)
        self._preview = preview
        return super().read(offset)

    def _queue(self, lines: bytes) -> None:
        if not lines:
            return
        self._unread.append(lines)
        self._unread_size += count_examined_bytes(lines)

        # Counting the margins of long lines bounds the time for which the next read blocks the reactor.
        while self._unread_size - (size := count_examined_bytes(self._unread[0])) >= MAX_TAIL_BYTES:
            self._unread_size -= size
            self.write_at(self.end + len(self._unread.popleft()), b"")
            self._preview = b""

    def _store_unread(self) -> None:
        if not self._unread:
            return
        lines = shorten_lines(b"".join(self._unread))
        self.append(ERASE_LINE + lines if self._preview else lines)
        self._preview = b""
        self._unread.clear()
        self._unread_size = 0

    def _build_preview(self) -> bytes:
        # Readers can replace only one line. Each stream is redacted before it shares that line with the other.
        unfinished = [shorten_lines(assembler.peek()) for assembler in self._streams.values()]
        lines = [line for data in unfinished for line in format_lines(data, "")]
        if lines:
            return b"\r" + shorten_line("  ".join(lines).encode())
        return ERASE_LINE if self._preview else b""
