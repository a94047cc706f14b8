"""The event log under rotation and disk errors."""

from __future__ import annotations

import errno
import json
import os
import tempfile
from collections.abc import Callable
from pathlib import Path
from unittest import mock

from twisted.logger import LogLevel

from flodl_tw.core.errors import SettingError
from flodl_tw.logs.event_log import LineFile
from flodl_tw.testing import ClockedController
from tests.support.in_memory import InMemoryTestCase, join_hosts, window


class EventLogTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        self.path = Path(temp_dir.name, "events")

    def open_file(self) -> LineFile:
        file = LineFile(self.path, "the log")
        self.addCleanup(file.close)
        return file

    def test_events_are_appended_to_existing_file(self) -> None:
        self.path.write_text("old\n")
        harness = ClockedController(window(target_ranks=2), event_log=self.path)
        assert harness.server.event_log is not None
        self.addCleanup(harness.server.event_log.close)
        join_hosts(harness, 1)
        harness.turn()
        old, *lines = self.path.read_text().splitlines()
        self.assertEqual(old, "old")
        self.assertEqual([json.loads(line)["event"] for line in lines], ["window-opened", "host-joined"])

    def test_new_event_log_is_private(self) -> None:
        self.addCleanup(os.umask, os.umask(0o022))
        event_log = ClockedController(window(target_ranks=2), event_log=self.path).server.event_log
        assert event_log is not None
        self.addCleanup(event_log.close)
        self.assertEqual(self.path.stat().st_mode & 0o777, 0o600)

    def test_moved_file_is_recreated(self) -> None:
        file, moved = self.open_file(), self.path.with_name("moved")
        file.write("1")
        self.path.rename(moved)
        file.write("2")
        self.path.unlink()
        file.reopen()
        self.assertEqual((moved.read_text(), self.path.read_text()), ("1\n", ""))
        # logrotate may create the new file itself.
        self.path.rename(moved)
        self.path.touch()
        file.write("3")
        self.assertEqual(self.path.read_text(), "3\n")

    def test_recreated_file_keeps_mode_despite_umask(self) -> None:
        file = self.open_file()
        self.path.chmod(0o640)
        self.path.unlink()
        self.addCleanup(os.umask, os.umask(0o077))
        file.write("1")
        self.assertEqual(self.path.stat().st_mode & 0o777, 0o640)

    def test_full_disk_is_logged_once_and_lost_lines_are_counted(self) -> None:
        file = self.open_file()
        full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with mock.patch("os.write", side_effect=full):
            for _ in range(3):
                file.write("lost")
        self.line("the log cannot be written (No space left on device)", "continues", level=LogLevel.error)
        file.write("there")
        self.line("lines lost: 3", level=LogLevel.warn)
        self.assertEqual(self.path.read_text(), "there\n")

    def test_short_write_does_not_corrupt_next_line(self) -> None:
        file, write = self.open_file(), os.write
        cut: Callable[[int, bytes], int] = lambda fd, data: write(fd, data[:3])  # noqa: E731
        with mock.patch("os.write", cut):
            file.write("a long line")
        file.write("next")
        self.assertEqual(self.path.read_text(), "a l\nnext\n")

    def test_failed_reopen_is_logged_without_raising(self) -> None:
        file = self.open_file()
        self.path.unlink()
        self.path.mkdir()
        file.reopen()
        file.write("lost")
        self.line("the log cannot be written", level=LogLevel.error)

    def test_non_regular_file_is_refused_at_startup(self) -> None:
        os.mkfifo(self.path)
        for path in (self.path, self.path.parent, self.path / "below"):
            with self.subTest(path=path), self.assertRaises(SettingError) as caught:
                ClockedController(event_log=path)
            self.assertIn(f"--event-log {path}: it cannot be written (", str(caught.exception))
