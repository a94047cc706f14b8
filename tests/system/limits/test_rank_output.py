"""A real agent whose output has a blocked or slow reader."""

from __future__ import annotations

import fcntl
import os
import signal
import struct
import tempfile
import termios
import threading
import time
from pathlib import Path

from tests.loopback.agents import COMMAND_TIMEOUT, PYTHON, AgentTestCase, Command
from tests.loopback.process import shared, until

# Writes forever and records the byte count.  usage: DIR
WRITER = """
import os, sys
chunk = (b"x" * 1023 + b"\\n") * 64
count = 0
while True:
    os.write(1, chunk)
    count += len(chunk)
    with open(sys.argv[1] + "/part", "w") as file:
        file.write(str(count))
    os.rename(sys.argv[1] + "/part", sys.argv[1] + "/count")
"""
LINES = "import os\nfor n in range(1088): os.write(1, b'%07d' % n + b'x' * 1016 + b'\\n')"


class Readers:
    """One command with a blocked stdout and one with a slow reader, started together to save time."""

    def __init__(self) -> None:
        self._temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.count = Path(self._temp_dir.name) / "count"
        self.unread, write = os.pipe()
        argv = ("run", "-n", "1", "--stop-grace", "2", "--")
        self.blocked = Command(*argv, *PYTHON, WRITER, self._temp_dir.name, stdout=write, fresh=True)
        os.close(write)
        self._slow, write = os.pipe()
        self.throttled = Command(*argv, *PYTHON, LINES, stdout=write)
        os.close(write)
        self.received = b""
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def _read(self) -> None:
        # Read every second so that the agent does not consider the reader stalled.
        for _ in range(10):
            self.received += os.read(self._slow, 65536)
            time.sleep(1)
        while data := os.read(self._slow, 65536):
            self.received += data

    def read_lines(self) -> list[bytes]:
        self._thread.join(COMMAND_TIMEOUT)
        return self.received.splitlines()

    def close(self) -> None:
        for command in (self.blocked, self.throttled):
            command.close()
        self._thread.join()
        for descriptor in (self.unread, self._slow):
            os.close(descriptor)
        self._temp_dir.cleanup()


class OutputTests(AgentTestCase):
    def setUp(self) -> None:
        self.readers = shared(self, Readers)

    def test_blocked_stdout_bounds_memory_and_does_not_delay_signals(self) -> None:
        command, count = self.readers.blocked, self.readers.count
        self.wait_for_file(count)
        until(lambda: self.unread_bytes() > 32768, "the pipe to fill")
        until(lambda: time.time() - count.stat().st_mtime > 0.5, "the rank to block")
        self.assertLess(int(count.read_text()), 4 << 20)
        self.assertLess(command.resident_mib(), 100)
        command.send_signal(signal.SIGTERM)
        command.wait_for_log("1 process with SIGTERM")
        self.assertEqual(command.wait(), 143, command.err)

    def unread_bytes(self) -> int:
        count: int = struct.unpack("i", fcntl.ioctl(self.readers.unread, termios.FIONREAD, bytes(4)))[0]
        return count

    def test_slow_reader_gets_all_output(self) -> None:
        lines = self.readers.read_lines()
        self.assertEqual(self.readers.throttled.wait(), 0)
        self.assertEqual([line[-1023:] for line in lines[-1:]], [b"0001087" + b"x" * 1016])
        self.assertEqual(len(lines), 1088)
