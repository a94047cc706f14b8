"""Log output to blocked pipes and rotating files."""

from __future__ import annotations

import errno
import fcntl
import os
import select
import signal
import tempfile
import threading
import unittest
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from typing import TextIO, cast
from unittest import mock

from twisted.internet.task import Clock
from twisted.logger import FileLogObserver, capturedLogs, formatEvent, globalLogPublisher

from flodl_tw.core.errors import SettingError
from flodl_tw.forwarding.pipe_pool import F_SETPIPE_SZ
from flodl_tw.logs.observers import DISK_FULL_RETRY_SECS, FLUSH_SECS, MAX_QUEUED_BYTES, RotatingLogFile, StandardOutput
from flodl_tw.util.io_thread import FileIoExecutor
from flodl_tw.util.reactor import IReactor


class QueuedCalls(Clock):
    """A clock that queues ``callFromThread`` calls for the test to run."""

    def __init__(self) -> None:
        super().__init__()
        self.queued: SimpleQueue[Callable[[], object]] = SimpleQueue()

    def callFromThread(self, call: Callable[..., object], *args: object) -> None:  # noqa: N802  Twisted's name
        self.queued.put(lambda: call(*args))

    def addSystemEventTrigger(self, *args: object) -> None:  # noqa: N802  Twisted's name
        """Ignore the trigger. The tests call ``finish`` directly."""


class StandardOutputTests(unittest.TestCase):
    def setUp(self) -> None:
        self.read, self.write = os.pipe()
        self.addCleanup(os.close, self.read)
        self.addCleanup(os.close, self.write)
        fcntl.fcntl(self.write, F_SETPIPE_SZ, 4096)
        self.reactor = QueuedCalls()
        self.output = StandardOutput(cast(IReactor, self.reactor), self.write)
        # Cleanups run in reverse order, so this runs before the pipe closes.
        self.addCleanup(self.output.finish)

    def wait_for_data(self) -> None:
        self.assertTrue(select.select([self.read], [], [], 60)[0], "nothing was written to the pipe")

    def drain(self, min_bytes: int) -> bytes:
        found = b""
        while len(found) < min_bytes:
            self.wait_for_data()
            found += os.read(self.read, 1 << 16)
        return found

    def test_lines_beyond_the_bound_are_dropped_and_counted_in_one_line(self) -> None:
        line = "x" * 99 + "\n"
        limit = MAX_QUEUED_BYTES // len(line) + 1
        os.write(self.write, b"x" * 4096)
        for _ in range(limit + 7):
            self.output.write(line)
        with capturedLogs() as events:
            self.assertEqual(len(self.drain(4096 + limit * len(line))), 4096 + limit * len(line))
            self.reactor.queued.get(timeout=60)()
        (event,) = events
        self.assertRegex(formatEvent(event), "lines lost: 7$")
        self.output.write("the next\n")
        self.assertEqual(self.drain(9), b"the next\n")

    def test_full_disk_is_tried_again(self) -> None:
        real, full = os.write, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with mock.patch("os.write", side_effect=lambda fd, data: self.fails(full, fd, real, data)):
            self.output.write("lost\n")
            self.reactor.queued.get(timeout=60)()
        self.output.write("dropped\n")
        with capturedLogs() as events:
            self.reactor.advance(DISK_FULL_RETRY_SECS)
        self.assertIn("lines lost: 1", str(formatEvent(events[0])))
        self.output.write("there\n")
        self.assertEqual(self.drain(6), b"there\n")

    def fails(self, error: OSError, fd: int, write: Callable[[int, bytes], int], data: bytes) -> int:
        if fd == self.write:
            raise error
        return write(fd, data)

    def test_unencodable_text_is_escaped(self) -> None:
        self.output.write("\udc80\n")
        self.assertEqual(self.drain(7), b"\\udc80\n")

    def test_finish_times_out_on_blocked_pipe(self) -> None:
        others = threading.enumerate()
        self.output.write("x" * 9999)
        self.wait_for_data()
        with mock.patch("flodl_tw.logs.observers.FLUSH_SECS", FLUSH_SECS / 100):
            self.output.finish()
        self.output.write("nobody\n")
        self.drain(4096)
        # Wait for the write in progress.
        for thread in set(threading.enumerate()).difference(others):
            thread.join()
        os.set_blocking(self.read, False)
        while True:
            try:
                os.read(self.read, 1 << 16)
            except BlockingIOError:
                break
        self.output.write("somebody\n")
        os.set_blocking(self.read, True)
        self.assertTrue(self.drain(9).endswith(b"somebody\n"))


class FileTests(unittest.TestCase):
    def setUp(self) -> None:
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        self.path = Path(temp_dir.name, "log")
        self.file = RotatingLogFile(str(self.path), FileIoExecutor())

    def names(self) -> list[str]:
        return sorted(path.name for path in self.path.parent.iterdir())

    def text(self, name: str) -> str:
        return self.path.with_name(name).read_text()

    def test_write_from_signal_handler_does_not_deadlock(self) -> None:
        before = signal.signal(signal.SIGALRM, lambda number, frame: self.file.write("signal\n"))
        self.addCleanup(signal.signal, signal.SIGALRM, before)
        signal.setitimer(signal.ITIMER_REAL, 0.0001, 0.0001)
        try:
            for _ in range(20_000):
                self.file.write("line\n")
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        text = self.text("log")
        self.assertEqual(text.count("line\n"), 20_000)
        self.assertGreater(text.count("signal\n"), 0)

    def test_write_error_is_printed_once_and_lost_lines_are_counted(self) -> None:
        printed = []

        def write(descriptor: int, data: bytes) -> int:
            if descriptor != 2:
                raise OSError(errno.EROFS, os.strerror(errno.EROFS))
            printed.append(data)
            return len(data)

        with mock.patch("os.write", write):
            for _ in range(3):
                self.file.write("a line")
        (line,) = printed
        self.assertRegex(line, rb"\Aflodl-controller: --logfile .*: it cannot be written \(Read-only")
        with capturedLogs() as events:
            self.file.write("another")
        self.assertIn("lines lost: 3", str(formatEvent(events[0])))

    def test_short_write_does_not_corrupt_next_line(self) -> None:
        real = os.write
        with mock.patch("os.write", lambda descriptor, data: real(descriptor, data[:4]) if descriptor != 2 else 0):
            self.file.write("one line\n")
        self.file.write("another\n")
        self.assertEqual(self.text("log"), "one \nanother\n")

    def test_new_file_is_private(self) -> None:
        self.assertEqual(self.path.stat().st_mode & 0o777, 0o600)

    def test_rotation_keeps_order_and_mode(self) -> None:
        self.path.chmod(0o640)
        with mock.patch("flodl_tw.logs.observers.MAX_FILE_BYTES", 4):
            for line in ("one\n", "two\n", "three\n"):
                self.file.write(line)
        self.assertEqual(self.names(), ["log", "log.1", "log.2"])
        self.assertEqual([self.text(name) for name in self.names()], ["three\n", "two\n", "one\n"])
        self.assertEqual({path.stat().st_mode & 0o777 for path in self.path.parent.iterdir()}, {0o640})

    def test_recreated_file_keeps_mode_despite_umask(self) -> None:
        self.path.chmod(0o640)
        self.path.rename(self.path.with_name("old"))
        self.addCleanup(os.umask, os.umask(0o077))
        self.file.reopen()
        self.assertEqual(self.path.stat().st_mode & 0o777, 0o640)

    def test_rotation_with_two_writers_loses_no_lines(self) -> None:
        other = RotatingLogFile(str(self.path), FileIoExecutor())
        with mock.patch("flodl_tw.logs.observers.MAX_FILE_BYTES", 40):
            for number in range(30):
                (self.file, other)[number % 2].write(f"line {number:02}\n")
        lines = sorted(line for name in self.names() for line in self.text(name).splitlines())
        self.assertEqual(lines, [f"line {number:02}" for number in range(30)])
        self.assertEqual(len(self.names()), 6)

    def test_failed_rotation_keeps_old_file_and_logs_once(self) -> None:
        real, full = os.open, OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        publisher = FileLogObserver(cast(TextIO, self.file), lambda event: f"{formatEvent(event)}\n")
        globalLogPublisher.addObserver(publisher)
        self.addCleanup(globalLogPublisher.removeObserver, publisher)
        with mock.patch("flodl_tw.logs.observers.MAX_FILE_BYTES", 4):
            self.file.write("one\n")
            with (
                mock.patch("flodl_tw.logs.observers.STDERR", real("/dev/null", os.O_WRONLY)) as error,
                mock.patch("os.open", side_effect=full),
                mock.patch.object(self.file, "_print_error", wraps=self.file._print_error) as print_error,
            ):
                self.addCleanup(os.close, error)
                for _ in range(3):
                    self.file.write("more\n")
            self.assertEqual(print_error.call_count, 1)
            self.assertIn("cannot be reopened (No space left on device)", print_error.call_args.args[0])
            self.file.write("new\n")
        self.assertEqual(self.names(), ["log", "log.1"])
        self.assertEqual(self.text("log"), "new\n")
        self.assertEqual(self.text("log.1").count("more\n"), 3)
        self.assertEqual(self.text("log.1").count("cannot be reopened"), 1)

    def test_dropped_reopen_is_retried_on_next_write(self) -> None:
        self.path.rename(self.path.with_name("moved"))
        with mock.patch.object(FileIoExecutor, "submit"):
            self.file.reopen()
        self.file.write("new\n")
        self.assertEqual((self.text("log"), self.text("moved")), ("new\n", ""))

    def test_pipe_is_refused_without_waiting_for_its_reader(self) -> None:
        os.mkfifo(self.path.with_name("pipe"))
        with self.assertRaisesRegex(SettingError, "regular file"):
            RotatingLogFile(str(self.path.with_name("pipe")), FileIoExecutor())
