"""Tests for prefixing rank output and writing it without blocking."""

from __future__ import annotations

import errno
import fcntl
import os
import queue
import re
import sys
import threading
import tracemalloc
import unittest
from collections.abc import Callable
from functools import partial

from hypothesis import given
from hypothesis import strategies as st

from flodl_tw.agent.rank_site.flodl_warm_imports import open_anonymous_file
from flodl_tw.agent.workers.output import MAX_LINE, LinePrefixer
from flodl_tw.util.output_writer import OutputWriter
from tests.loopback.process import until

PREFIX = b"[gpu-a:r3] "
F_GETPIPE_SZ = 1032
"""Missing from ``fcntl`` if Python was built against old headers."""
SECONDS = 60.0
"""Timeout for blocking waits."""

EURO = "€".encode()

PIECES = st.lists(
    st.sampled_from([b"\r", b"\n", b"\r\n", b"a", b"bc", EURO, b"\xff", b"\xf0\x9f", b"\xe9", b"\x80", b"\0", b""])
)
LONG_PIECES = st.lists(
    st.sampled_from([b"\r", b"\n", b"a", b"x" * 40_000, EURO * 30_000, b"\xf0\x9f\x98\x80" * 9_000, b"\xf0\x9f"]),
    max_size=8,
)


def prefix_all(text: bytes) -> bytes:
    prefixer = LinePrefixer(PREFIX)
    return prefixer.feed(text) + prefixer.finish()


def count_executed_lines(body: Callable[[], object]) -> int:
    count = 0

    def trace(frame, event, argument):
        nonlocal count
        count += event == "line"
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        body()
    finally:
        sys.settrace(previous)
    return count


def prefixed(*lines: bytes) -> bytes:
    return b"".join(PREFIX + line for line in lines)


def expected(text: bytes) -> bytes:
    """Prefix short lines with a simple reference implementation."""
    lines = []
    start = 0
    for end in re.finditer(rb"\r*\n|\r+", text):
        line, start = text[start : end.start()], end.end()
        if end[0].endswith(b"\n"):
            lines.append(line + end[0][-2:])
        elif line:
            lines.append(line + b"\n")
    if text[start:]:
        lines.append(text[start:] + b"\n")
    return prefixed(*lines)


def bare(output: bytes) -> bytes:
    return output.replace(PREFIX, b"").replace(b"\r", b"").replace(b"\n", b"")


class LineTests(unittest.TestCase):
    def test_prefix_preserves_line_endings(self) -> None:
        for text, lines in (
            (b"", ()),
            (b"one\n", (b"one\n",)),
            (b"one\ntwo\n", (b"one\n", b"two\n")),
            (b"one\r\ntwo\r\n", (b"one\r\n", b"two\r\n")),
            (b"\n\n", (b"\n", b"\n")),
            (b"\r\n\r\n", (b"\r\n", b"\r\n")),
            (b"no end", (b"no end\n",)),
            (b"\xff\xfe\0\x1b[31m\xe9\n", (b"\xff\xfe\0\x1b[31m\xe9\n",)),
            (b"caf\xc3\n", (b"caf\xc3\n",)),
            (b"caf\xc3", (b"caf\xc3\n",)),
            (b"a\x0bb\x0cc\xc2\x85d\n", (b"a\x0bb\x0cc\xc2\x85d\n",)),
        ):
            with self.subTest(text=text):
                self.assertEqual(prefix_all(text), prefixed(*lines))

    def test_progress_updates_become_lines(self) -> None:
        for text, lines in (
            (b"10%\r20%\r30%\n", (b"10%\n", b"20%\n", b"30%\n")),
            (b"\r10%\r20%\n", (b"10%\n", b"20%\n")),
            (b"10%\r\r\r20%\r", (b"10%\n", b"20%\n")),
            (b"10%\r\r\n20%\n", (b"10%\r\n", b"20%\n")),
            (b"done\n\r10%\r", (b"done\n", b"10%\n")),
            (b"done\n\r\r10%", (b"done\n", b"10%\n")),
            (b"\r", ()),
            (b"\r\r\r", ()),
        ):
            with self.subTest(text=text):
                self.assertEqual(prefix_all(text), prefixed(*lines))

    def test_complete_lines_are_emitted_immediately(self) -> None:
        prefixer = LinePrefixer(PREFIX)
        self.assertEqual(prefixer.feed(b"10%"), b"")
        self.assertEqual(prefixer.feed(b"\r"), b"")
        self.assertEqual(prefixer.feed(b"20%"), prefixed(b"10%\n"))
        self.assertEqual(prefixer.feed(b"\r"), b"")
        self.assertEqual(prefixer.feed(b"\n"), prefixed(b"20%\r\n"))
        self.assertEqual(prefixer.feed(b"a\nb\nc"), prefixed(b"a\n", b"b\n"))
        self.assertEqual(prefixer.finish(), prefixed(b"c\n"))
        self.assertEqual(prefixer.finish(), b"")

    @given(PIECES)
    def test_matches_reference_implementation(self, pieces: list[bytes]) -> None:
        self.assertEqual(prefix_all(b"".join(pieces)), expected(b"".join(pieces)))

    @given(st.one_of(PIECES, LONG_PIECES), st.randoms(use_true_random=False))
    def test_output_is_independent_of_chunking(self, pieces: list[bytes], random: object) -> None:
        text = b"".join(pieces)
        prefixer, written = LinePrefixer(PREFIX), b""
        for data in split(text, random):
            written += prefixer.feed(data)
        self.assertEqual(written + prefixer.finish(), prefix_all(text))

    @given(st.one_of(PIECES, LONG_PIECES), st.randoms(use_true_random=False))
    def test_flushes_preserve_content(self, pieces: list[bytes], random: object) -> None:
        text = b"".join(pieces)
        prefixer, written = LinePrefixer(PREFIX), b""
        for data in split(text, random):
            written += prefixer.feed(data)
            partial = prefixer.has_partial
            flushed = prefixer.flush_partial()
            self.assertEqual(bool(flushed), partial)
            self.assertFalse(prefixer.has_partial)
            written += flushed
        written += prefixer.finish()
        self.assertEqual(bare(written), bare(text))
        self.assertTrue(written.endswith(b"\n") or not written)
        for line in written.split(b"\n")[:-1]:
            self.assertTrue(line.startswith(PREFIX))


def split(text: bytes, random: object) -> list[bytes]:
    locations = sorted(random.choices(range(len(text) + 1), k=7))  # type: ignore[attr-defined]
    return [text[start:end] for start, end in zip([0, *locations], [*locations, len(text)], strict=True)]


class FlushTests(unittest.TestCase):
    def test_flush_emits_partial_line(self) -> None:
        prefixer = LinePrefixer(PREFIX)
        self.assertEqual(prefixer.feed(b"loading"), b"")
        self.assertTrue(prefixer.has_partial)
        self.assertEqual(prefixer.flush_partial(), prefixed(b"loading\n"))
        self.assertFalse(prefixer.has_partial)
        self.assertEqual(prefixer.flush_partial(), b"")
        self.assertEqual(prefixer.feed(b" done\nnext\n"), prefixed(b" done\n", b"next\n"))

    def test_newline_after_flush_adds_no_blank_line(self) -> None:
        for ends in ((b"\n",), (b"\r\n",), (b"\r", b"\n"), (b"\r", b"\r", b"\n"), (b"\r\r\n",)):
            with self.subTest(ends=ends):
                prefixer = LinePrefixer(PREFIX)
                prefixer.feed(b"loading")
                prefixer.flush_partial()
                self.assertEqual(b"".join(prefixer.feed(end) + prefixer.flush_partial() for end in ends), b"")
                self.assertEqual(prefixer.feed(b"\nnext\n"), prefixed(b"\n", b"next\n"))

    def test_slow_progress_updates_appear_once(self) -> None:
        for states in ((b"10%\r", b"20%\r", b"30%\n"), (b"\r10%", b"\r20%", b"\r30%", b"\n"), (b"10%\r", b"20%\r\n")):
            with self.subTest(states=states):
                prefixer, written = LinePrefixer(PREFIX), b""
                for state in states:
                    written += prefixer.feed(state) + prefixer.flush_partial()
                lines = [line.strip() + b"\n" for line in states if line.strip()]
                self.assertEqual((written + prefixer.finish()).replace(b"\r\n", b"\n"), prefixed(*lines))

    def test_empty_buffer_has_no_partial_line(self) -> None:
        for text in (b"", b"one\n", b"one\r\n", b"\r", b"one\n\r"):
            with self.subTest(text=text):
                prefixer = LinePrefixer(PREFIX)
                prefixer.feed(text)
                self.assertFalse(prefixer.has_partial)
                self.assertEqual(prefixer.flush_partial(), b"")

    def test_flush_keeps_utf8_characters_intact(self) -> None:
        for character in "é€😀":
            encoded = character.encode()
            for size in range(1, len(encoded)):
                with self.subTest(character=character, size=size):
                    prefixer = LinePrefixer(PREFIX)
                    prefixer.feed(b"ab" + encoded[:size])
                    self.assertEqual(prefixer.flush_partial(), prefixed(b"ab\n"))
                    self.assertFalse(prefixer.has_partial)
                    self.assertEqual(prefixer.feed(encoded[size:] + b"\n"), prefixed(encoded + b"\n"))

    def test_flush_emits_invalid_utf8(self) -> None:
        for text in (
            b"\xff",
            b"\x80\x80\x80\x80",
            b"\xc0\x80",
            b"\xf5\x80",
            b"\xe9a",
            b"\xe2\x82\xac\x80",
            b"ab\xc3\r",
        ):
            with self.subTest(text=text):
                prefixer = LinePrefixer(PREFIX)
                prefixer.feed(text)
                self.assertEqual(prefixer.flush_partial(), prefixed(text.rstrip(b"\r") + b"\n"))


class LongLineTests(unittest.TestCase):
    def test_lines_are_split_at_limit(self) -> None:
        line = b"x" * MAX_LINE
        for text, lines in (
            (line + b"\n", (line + b"\n",)),
            (line + b"\r\n", (line + b"\r\n",)),
            (line, (line + b"\n",)),
            (line + b"y\r\n", (line + b"\n", b"y\r\n")),
            (line + line + b"y", (line + b"\n", line + b"\n", b"y\n")),
            (b"a\n" + line + b"y\nb\n", (b"a\n", line + b"\n", b"y\n", b"b\n")),
        ):
            with self.subTest(size=len(text)):
                self.assertEqual(prefix_all(text), prefixed(*lines))

    def test_late_newline_at_limit(self) -> None:
        prefixer, line = LinePrefixer(PREFIX), b"x" * MAX_LINE
        self.assertEqual([prefixer.feed(data) for data in (line, b"\r")], [b"", b""])
        self.assertEqual(prefixer.feed(b"\n"), prefixed(line + b"\r\n"))

    def test_split_keeps_utf8_characters_intact(self) -> None:
        for shift in range(4):
            text = b"x" * shift + "😀".encode() * (MAX_LINE // 2)
            lines = prefix_all(text).replace(PREFIX, b"").split(b"\n")
            with self.subTest(shift=shift):
                self.assertEqual(b"".join(lines), text)
                for line in lines:
                    line.decode("utf-8")
                    self.assertLessEqual(len(line), MAX_LINE)

    def test_endless_line_uses_bounded_memory(self) -> None:
        prefixer, data = LinePrefixer(PREFIX), b"x" * 10_000
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for _ in range(2_000):
            prefixer.feed(data)
        self.assertLess(tracemalloc.get_traced_memory()[1], 8 * MAX_LINE)

    def test_repeated_carriage_returns_are_dropped(self) -> None:
        prefixer = LinePrefixer(PREFIX)
        for _ in range(100):
            self.assertEqual(prefixer.feed(b"\r" * 1000), b"")
        self.assertEqual(prefixer.feed(b"x\n"), prefixed(b"x\n"))

    def test_large_input_needs_no_loop_over_lines_or_bytes(self) -> None:
        for data in (b"a line of text\n" * 70_000, b"10%\r" * 250_000, b"\n" * 1_000_000, b"x" * 1_000_000):
            with self.subTest(data=data[:4]):
                self.assertLess(count_executed_lines(partial(prefix_all, data)), 10_000)


class Owner:
    """Records the callbacks of an OutputWriter."""

    def __init__(self, test: SinkTestCase, high: int = 1 << 16, low: int = 1 << 14) -> None:
        self.events: list[str] = []
        self.calls: queue.Queue[Callable[[], None]] = queue.Queue()
        self.sink = OutputWriter(
            lambda: self.events.append("pause"),
            lambda: self.events.append("resume"),
            lambda call, *events: self.calls.put(lambda: call(*events)),
            high,
            low,
            on_error=lambda fd, error: self.events.append(f"error: {error.strerror}"),
        )
        test.sinks.append(self.sink)

    def run_callback(self) -> None:
        self.calls.get(timeout=SECONDS)()


class SinkTestCase(unittest.TestCase):
    """Joins writer threads before closing descriptors, whose numbers a later test could reuse."""

    def setUp(self) -> None:
        self.sinks: list[OutputWriter] = []
        self.readers: list[int] = []
        self.others: list[int] = []
        self.addCleanup(self._close_all)

    def pipe(self, blocking: bool = True) -> tuple[int, int]:
        reader, writer = os.pipe()
        os.set_blocking(writer, blocking)
        self.readers.append(reader)
        return reader, self.close_later(writer)

    def close_later(self, fd: int) -> int:
        self.others.append(fd)
        return fd

    def close_now(self, fd: int) -> None:
        for fds in (self.readers, self.others):
            if fd in fds:
                fds.remove(fd)
        os.close(fd)

    def _close_all(self) -> None:
        for sink in self.sinks:
            sink.close(0)
        # Closing the readers unblocks pending writes.
        for fd in self.readers:
            os.close(fd)
        self.join()
        for fd in self.others:
            os.close(fd)

    def join(self) -> None:
        for thread in threading.enumerate():
            if thread.name == "output":
                thread.join(SECONDS)
                self.assertFalse(thread.is_alive())

    def read(self, reader: int, count: int) -> bytes:
        got = b""
        while len(got) < count:
            data = os.read(reader, count - len(got))
            if not data:
                break
            got += data
        return got


class SinkTests(SinkTestCase):
    def test_writes_keep_order(self) -> None:
        for blocking in (True, False):
            with self.subTest(blocking=blocking):
                owner, (reader, writer) = Owner(self), self.pipe(blocking)
                lines = [b"line %d\n" % number for number in range(2_000)]
                for line in lines:
                    owner.sink.write(writer, line)
                text = b"".join(lines)
                self.assertEqual(self.read(reader, len(text)), text)
                self.assertEqual(owner.sink.close(SECONDS), 0)
                self.assertEqual((owner.sink.broken, owner.events), ({}, []))

    def test_full_pipe_does_not_block_caller(self) -> None:
        for blocking in (True, False):
            with self.subTest(blocking=blocking):
                owner, (reader, writer) = Owner(self), self.pipe(blocking)
                # Exceeds both the pipe capacity and the high-water mark.
                text = b"".join(b"%099d\n" % number for number in range(10_000))
                # Nothing reads the pipe yet, so a write that blocked would never return.
                for start in range(0, len(text), 10_000):
                    owner.sink.write(writer, text[start : start + 10_000])
                self.assertEqual(owner.events, ["pause"])
                self.assertEqual(self.read(reader, len(text)), text)
                owner.run_callback()
                self.assertEqual(owner.events, ["pause", "resume"])
                self.assertTrue(owner.calls.empty())

    def test_pauses_synchronously_at_high_water_mark(self) -> None:
        owner, (_, writer) = Owner(self, high=1 << 20), self.pipe()
        owner.sink.write(writer, b"x" * (1 << 20))
        self.assertEqual(owner.events, [])
        owner.sink.write(writer, b"x" * (1 << 17))
        self.assertEqual(owner.events, ["pause"])

    def test_stale_resume_is_ignored(self) -> None:
        owner, (reader, writer) = Owner(self), self.pipe()
        flood = b"x" * (1 << 18)
        owner.sink.write(writer, flood)
        self.read(reader, len(flood))
        resume = owner.calls.get(timeout=SECONDS)
        owner.sink.write(writer, flood)
        resume()
        self.assertEqual(owner.events, ["pause"])
        self.read(reader, len(flood))
        owner.run_callback()
        self.assertEqual(owner.events, ["pause", "resume"])

    def test_stalled_reader_does_not_block_others(self) -> None:
        owner, (_, stuck) = Owner(self), self.pipe()
        reader, writer = self.pipe()
        owner.sink.write(stuck, b"x" * (1 << 18))
        owner.sink.write(writer, b"hello\n")
        self.assertEqual(self.read(reader, 6), b"hello\n")

    def test_eagain_is_retried(self) -> None:
        owner, (reader, writer) = Owner(self), self.pipe()
        # An eventfd write returns EAGAIN if the counter would overflow.
        counter = self.close_later(os.eventfd(1, os.EFD_NONBLOCK))
        owner.sink.write(counter, b"\xfe" + b"\xff" * 7)
        owner.sink.write(writer, b"hello\n")
        self.assertEqual(self.read(reader, 6), b"hello\n")
        self.assertEqual(os.eventfd_read(counter), 1)
        self.assertEqual(owner.sink.close(SECONDS), 0)
        self.assertEqual(os.eventfd_read(counter), (1 << 64) - 2)
        self.assertEqual(owner.sink.broken, {})

    def test_writes_do_not_interleave(self) -> None:
        owner, (reader, writer) = Owner(self), self.pipe()
        duplicate = self.close_later(os.dup(writer))
        blocks = [bytes([65 + number]) * 9_999 + b"\n" for number in range(20)]
        for number, block in enumerate(blocks):
            owner.sink.write((writer, duplicate)[number % 2], block)
        self.assertEqual(self.read(reader, 200_000), b"".join(blocks))

    def test_file_receives_all_data(self) -> None:
        owner, file = Owner(self), self.close_later(open_anonymous_file())
        text = b"line\n" * 100_000 + b"x" * 10_000
        owner.sink.write(file, text)
        self.assertEqual(owner.sink.close(SECONDS), 0)
        self.assertEqual(os.pread(file, len(text) + 1, 0), text)


class BrokenTests(SinkTestCase):
    def test_broken_pipe_discards_output(self) -> None:
        owner, (reader, writer) = Owner(self), self.pipe()
        owner.sink.write(writer, b"x" * (1 << 20))
        self.assertEqual(owner.events, ["pause"])
        self.close_now(reader)
        owner.run_callback()
        owner.run_callback()
        self.assertEqual(owner.events, ["pause", "error: Broken pipe", "resume"])
        self.assertEqual({fd: error.errno for fd, error in owner.sink.broken.items()}, {writer: errno.EPIPE})
        for _ in range(100):
            owner.sink.write(writer, b"x" * (1 << 20))
        self.assertEqual(owner.events, ["pause", "error: Broken pipe", "resume"])
        self.assertEqual(owner.sink.close(SECONDS), 0)

    def test_retry_failed_reenables_descriptor(self) -> None:
        owner, (reader, writer) = Owner(self), self.pipe()
        full = self.close_later(os.open("/dev/full", os.O_WRONLY))
        for events in (["error: No space left on device"], ["error: No space left on device"] * 2):
            owner.sink.write(full, b"lost\n")
            owner.run_callback()
            owner.sink.write(full, b"dropped\n")
            self.assertEqual(owner.events, events)
            self.assertEqual(list(owner.sink.broken), [full])
            owner.sink.retry_failed()
            self.assertEqual(owner.sink.broken, {})
        # There is room now.
        os.dup2(writer, full)
        owner.sink.write(full, b"hello\n")
        self.assertEqual(self.read(reader, 6), b"hello\n")

    def test_retry_failed_skips_stdout_and_stderr(self) -> None:
        owner = Owner(self)
        error = OSError(errno.EPIPE, "Broken pipe")
        owner.sink.broken = {1: error, 2: error, 9: error}
        owner.sink.retry_failed()
        self.assertEqual(owner.sink.broken, {1: error, 2: error})

    def test_failure_does_not_affect_other_descriptors(self) -> None:
        full = self.close_later(os.open("/dev/full", os.O_WRONLY))
        owner, (reader, writer) = Owner(self), self.pipe()
        # High, so that nothing else gets the number.
        closed = fcntl.fcntl(writer, fcntl.F_DUPFD, 200)
        os.close(closed)
        for fd in (closed, full, writer):
            owner.sink.write(fd, b"hello\n")
        self.assertEqual(self.read(reader, 6), b"hello\n")
        self.assertEqual(owner.sink.close(SECONDS), 0)
        self.assertEqual(
            {fd: error.errno for fd, error in owner.sink.broken.items()}, {closed: errno.EBADF, full: errno.ENOSPC}
        )


class CloseTests(SinkTestCase):
    def test_close_drains_queue(self) -> None:
        owner, (reader, writer) = Owner(self), self.pipe()
        text = b"x" * (1 << 18)
        owner.sink.write(writer, text)
        got: list[bytes] = []
        thread = threading.Thread(target=lambda: got.append(self.read(reader, len(text))))
        thread.start()
        self.assertEqual(owner.sink.close(SECONDS), 0)
        thread.join(SECONDS)
        self.assertEqual(got, [text])

    def test_close_timeout_stops_further_writes(self) -> None:
        owner, (reader, writer) = Owner(self), self.pipe()
        owner.sink.write(writer, b"x" * (1 << 18))
        until(lambda: owner.sink.written >= fcntl.fcntl(writer, F_GETPIPE_SZ), "the pipe to fill")
        left = owner.sink.close(0.05)
        self.assertEqual(left, (1 << 18) - owner.sink.written)
        self.assertGreater(left, 0)
        # Only the write that was already blocked completes.
        self.read(reader, (1 << 18) - left)
        self.join()
        self.assertEqual(owner.sink.close(0), left)
        self.close_now(writer)
        self.assertLessEqual(len(self.read(reader, 1 << 18)), 4096)

    def test_descriptor_is_closed_after_draining(self) -> None:
        owner = Owner(self)
        reader, writer = os.pipe()
        self.readers.append(reader)
        owner.sink.write(writer, b"x" * 200_000 + b"\n")
        owner.sink.close_descriptor(writer)
        self.assertEqual(len(self.read(reader, 1 << 20)), 200_001)

    def test_a_write_after_close_is_dropped(self) -> None:
        owner, (reader, writer) = Owner(self), self.pipe()
        self.assertEqual(owner.sink.close(0), 0)
        owner.sink.write(writer, b"late\n")
        self.assertEqual(owner.sink.close(SECONDS), 0)
        self.close_now(writer)
        self.assertEqual(os.read(reader, 10), b"")

    def test_no_descriptor_leak(self) -> None:
        before = len(os.listdir("/proc/self/fd"))
        owner, (reader, writer) = Owner(self), os.pipe()
        owner.sink.write(writer, b"one\n")
        self.assertEqual(owner.sink.close(SECONDS), 0)
        os.close(reader)
        os.close(writer)
        self.assertLessEqual(len(os.listdir("/proc/self/fd")), before)
