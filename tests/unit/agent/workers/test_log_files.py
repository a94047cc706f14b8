"""Tests for per-rank log files and error files."""

from __future__ import annotations

import errno
import json
import os
import re
import stat
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from flodl_tw.agent.workers import log_files
from flodl_tw.agent.workers.log_directory import LogDirectory
from flodl_tw.agent.workers.log_files import ErrorFiles, LogFiles, error_path_prefix
from flodl_tw.core.diagnosis.stderr import MAX_ERROR_FILE
from flodl_tw.core.errors import SettingError
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.rank_errors import RankError
from flodl_tw.launch import agent_settings
from flodl_tw.util.output_writer import STDERR, STDOUT

BOOM = RankError("ValueError", "boom")
DATA = b'{"message":{"message":"ValueError: boom","extraInfo":{"py_callstack":"","timestamp":"1"}}}'


class TestLogFiles(unittest.TestCase):
    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temporary.cleanup)
        self.directory = Path(temporary.name)
        self.claimed = LogDirectory(self.directory, os.geteuid())
        self.output: list[str] = []

    def files(self, logs: LogFiles, rank: int) -> dict[int, int]:
        found = dict(logs.files(rank))
        for descriptor in found.values():
            self.addCleanup(self.close, descriptor)
        return found

    def assert_skipped(self, path: Path, reason: str) -> None:
        (line,) = self.output
        self.assertRegex(line, f"--log-dir.*{re.escape(str(path))}.*{reason}")

    def close(self, descriptor: int) -> None:
        try:
            os.close(descriptor)
        except OSError:
            return

    def test_a_rank_has_a_file_for_each_stream(self) -> None:
        files = self.files(LogFiles(self.claimed, self.output.append), 7)
        self.assertEqual(list(files), [STDOUT, STDERR])
        os.write(files[STDOUT], b"out\n")
        os.write(files[STDERR], b"err\xff")
        self.files(LogFiles(self.claimed, self.output.append), 1234)
        self.assertEqual(
            sorted(path.name for path in self.directory.iterdir()),
            ["rank.007.err", "rank.007.out", "rank.1234.err", "rank.1234.out"],
        )
        self.assertEqual((self.directory / "rank.007.out").read_bytes(), b"out\n")
        self.assertEqual((self.directory / "rank.007.err").read_bytes(), b"err\xff")
        self.assertEqual(self.output, [])

    def test_later_agent_appends_and_reuses_descriptors(self) -> None:
        logs = LogFiles(self.claimed, self.output.append)
        first = self.files(logs, 0)
        os.write(first[STDOUT], b"first\n")
        self.assertEqual(dict(logs.files(0)), first)
        other = self.files(LogFiles(self.claimed, self.output.append), 0)
        os.write(other[STDOUT], b"second\n")
        self.assertEqual((self.directory / "rank.000.out").read_bytes(), b"first\nsecond\n")

    def test_each_round_has_separate_files(self) -> None:
        done: list[int] = []
        logs = LogFiles(self.claimed, self.output.append, done.append)
        opened = [descriptor for number in range(2) for descriptor in logs.files(0, number).values()]
        for descriptor in opened:
            self.addCleanup(self.close, descriptor)
        logs.close()
        self.assertEqual(done, opened)
        names = ["rank.000.err", "rank.000.out", "rank.000.round-1.err", "rank.000.round-1.out"]
        self.assertEqual(sorted(path.name for path in self.directory.iterdir()), names)

    def test_fifo_is_skipped_without_blocking(self) -> None:
        os.mkfifo(self.directory / "rank.000.out")
        os.mkfifo(self.directory / "rank.000.err")
        # A FIFO with a reader opens successfully but blocks once it is full.
        reader = os.open(self.directory / "rank.000.err", os.O_RDONLY | os.O_NONBLOCK)
        self.addCleanup(os.close, reader)
        self.assertEqual(self.files(LogFiles(self.claimed, self.output.append), 0), {})
        self.assertEqual(len(self.output), 2)
        self.assertIn("rank.000.err (it is not a regular file)", self.output[1])

    def test_symlinks_are_not_followed(self) -> None:
        path, other = self.directory / "rank.000.out", self.directory / "other"
        other.write_bytes(b"original")
        for target in (other, self.directory / "nothing", Path("/dev/full")):
            with self.subTest(target=target):
                path.symlink_to(target)
                self.output.clear()
                self.assertEqual(list(self.files(LogFiles(self.claimed, self.output.append), 0)), [STDERR])
                self.assert_skipped(path, re.escape(os.strerror(errno.ELOOP)))
                path.unlink()
        self.assertEqual(other.read_bytes(), b"original")
        self.assertFalse((self.directory / "nothing").exists())

    def test_directory_that_another_user_has_recreated_is_skipped(self) -> None:
        logs = LogFiles(LogDirectory(self.directory, os.geteuid() + 1), self.output.append)
        self.assertEqual(self.files(logs, 0), {})
        self.assertRegex(self.output[0], f"rank.000.out .*owned by UID {os.geteuid()}")
        self.assertEqual(list(self.directory.iterdir()), [])

    def test_descriptors_are_not_inheritable(self) -> None:
        for descriptor in self.files(LogFiles(self.claimed, self.output.append), 0).values():
            self.assertFalse(os.get_inheritable(descriptor))

    def test_open_failure_is_logged_and_skipped(self) -> None:
        path = self.directory / "rank.000.out"
        path.mkdir()
        self.assertEqual(list(self.files(LogFiles(self.claimed, self.output.append), 0)), [STDERR])
        self.assert_skipped(path, "Is a directory")

    def test_no_files_without_directory(self) -> None:
        self.assertEqual(LogFiles(None, self.output.append).files(0), {})

    def test_checks_do_not_pile_up_behind_a_hung_disk(self) -> None:
        logs = LogFiles(self.claimed, self.output.append)
        self.files(logs, 0)
        sink = mock.Mock()
        logs.restore(sink)
        logs.restore(sink)
        self.assertEqual(sink.submit.call_count, 2)
        sink.submit.call_args.args[1]()
        logs.restore(sink)
        self.assertEqual(sink.submit.call_count, 3)


class ErrorFilesTestCase(unittest.TestCase):
    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.base = Path(temporary.name)
        self.output: list[str] = []
        self.files = ErrorFiles()
        self.open(self.base)
        self.addCleanup(self.files.close)

    def open(self, base: Path) -> None:
        with mock.patch.object(tempfile, "tempdir", str(base)):
            self.files.open(self.output.append)

    def path(self, rank: int = 0) -> Path:
        path = self.files.path(rank)
        assert path is not None
        return Path(path)


class TestErrorDirectory(ErrorFilesTestCase):
    def test_directory_is_private(self) -> None:
        directory = self.path().parent
        self.assertEqual(stat.S_IMODE(directory.stat().st_mode), 0o700)
        self.assertEqual(list(directory.iterdir()), [])
        self.assertTrue(directory.name.startswith("flodl-tw-errors-"))

    def test_path_has_prefix_known_to_guardian(self) -> None:
        with mock.patch.object(tempfile, "tempdir", str(self.base)):
            prefix = error_path_prefix()
        assert prefix is not None
        self.assertRegex(prefix, rf"\A{re.escape(str(self.base))}/flodl-tw-errors-[0-9a-f]{{16}}-\Z")
        self.assertTrue(str(self.path().parent).startswith(prefix))

    def test_one_file_per_rank(self) -> None:
        self.assertEqual(
            [self.path(rank).name for rank in (0, 7, 4096)], ["rank.000.json", "rank.007.json", "rank.4096.json"]
        )

    def test_close_removes_directory(self) -> None:
        self.path(0).write_bytes(DATA)
        self.path(1).mkdir()
        (self.path(1) / "more").write_bytes(b"x")
        outside = self.base / "outside"
        outside.mkdir()
        (outside / "kept").write_bytes(b"x")
        self.path(2).symlink_to(outside)
        os.mkfifo(self.path(3))
        self.files.close()
        self.assertEqual([path.name for path in self.base.iterdir()], ["outside"])
        self.assertTrue((outside / "kept").exists())
        self.assertIsNone(self.files.path(0))
        self.assertIsNone(self.files.read(0))
        self.files.close()

    def test_no_paths_before_open(self) -> None:
        files = ErrorFiles()
        self.assertIsNone(files.path(0))
        self.assertIsNone(files.read(0))
        files.close()

    def test_directory_is_created_after_a_hang(self) -> None:
        with mock.patch.object(Path, "mkdir", side_effect=TimeoutError):
            self.open(self.base)
        self.files.restore(self.output.append)
        self.assertTrue(self.path().parent.is_dir())

    def test_creation_failure_is_not_fatal(self) -> None:
        files = ErrorFiles()
        with mock.patch.object(tempfile, "tempdir", str(self.base / "nowhere")):
            files.open(self.output.append)
        self.assertIsNone(files.path(0))
        (line,) = self.output
        self.assertRegex(line, "error file.*No such file")


class TestRead(ErrorFilesTestCase):
    def test_reads_exception(self) -> None:
        self.path(3).write_bytes(DATA)
        self.assertEqual(self.files.read(3), BOOM)
        self.assertIsNone(self.files.read(4))

    def test_size_limit(self) -> None:
        self.path().write_bytes(DATA.ljust(MAX_ERROR_FILE))
        self.assertEqual(self.files.read(0), BOOM)
        self.path().write_bytes(DATA.ljust(MAX_ERROR_FILE + 1))
        self.assertIsNone(self.files.read(0))

    def test_huge_traceback_is_summarized(self) -> None:
        deep = {"py_callstack": '  File "a.py", line 1, in f\n    f()\n' * 100_000}
        self.path().write_text(json.dumps({"message": {"message": "RecursionError: deep", "extraInfo": deep}}))
        self.assertEqual(self.files.read(0), RankError("RecursionError", "deep", StackFrame.parse("a.py:1 in f: f()")))

    def test_invalid_files_are_ignored_without_blocking(self) -> None:
        other = self.base / "other.json"
        other.write_bytes(DATA)
        for name, make in (
            ("nothing", lambda path: None),
            ("an empty file", lambda path: path.write_bytes(b"")),
            ("no JSON", lambda path: path.write_bytes(b"boom")),
            ("not UTF-8", lambda path: path.write_bytes(b"\xff\xfe\x80")),
            ("a pipe", os.mkfifo),
            ("a directory", lambda path: path.mkdir()),
            ("a link", lambda path: path.symlink_to(other)),
            ("a dangling link", lambda path: path.symlink_to(self.base / "nothing")),
            ("a link to itself", lambda path: path.symlink_to(path)),
            ("an endless device", lambda path: path.symlink_to("/dev/zero")),
        ):
            with self.subTest(name):
                path = self.path(len(name))
                make(path)
                before = len(os.listdir("/proc/self/fd"))
                self.assertIsNone(self.files.read(len(name)))
                self.assertLessEqual(len(os.listdir("/proc/self/fd")), before)
                if path.is_dir():
                    path.rmdir()
                else:
                    path.unlink(missing_ok=True)

    def test_unreadable_file_is_ignored(self) -> None:
        self.path().write_bytes(DATA)
        with mock.patch.object(os, "open", side_effect=PermissionError(13, "Permission denied")):
            self.assertIsNone(self.files.read(0))

    def test_idle_fifo_does_not_block(self) -> None:
        os.mkfifo(self.path())
        held = os.open(self.path(), os.O_RDWR)
        self.addCleanup(os.close, held)
        self.assertIsNone(self.files.read(0))

    def test_huge_file_is_not_read_fully(self) -> None:
        with self.path().open("wb") as file:
            file.truncate(1 << 40)
        self.assertIsNone(self.files.read(0))


class ReadOnlyRootTests(unittest.TestCase):
    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temporary.cleanup)
        self.shared_memory = Path(temporary.name, "shm")
        for patcher in (
            mock.patch.object(tempfile, "gettempdir", side_effect=FileNotFoundError),
            mock.patch.object(log_files, "SHARED_MEMORY_DIR", str(self.shared_memory)),
        ):
            patcher.start()
            self.addCleanup(patcher.stop)
        self.files = ErrorFiles()
        self.addCleanup(self.files.close)
        self.output: list[str] = []

    def test_shared_memory_serves_without_a_warning(self) -> None:
        self.shared_memory.mkdir()
        self.files.open(self.output.append)
        Path(self.files.path(0)).write_bytes(DATA)
        self.assertEqual((self.output, self.files.read(0)), ([], BOOM))
        self.assertTrue(self.files.path(0).startswith(error_path_prefix()))

    def test_warning_gives_the_effect_and_the_remedy(self) -> None:
        self.files.open(self.output.append)
        self.assertRegex(self.output[0], "no temporary directory is writable.*printed on stderr; set TMPDIR")
        self.assertIsNone(error_path_prefix())

    def test_redirected_output_asks_for_a_log_directory(self) -> None:
        with self.assertRaisesRegex(SettingError, "--log-dir: .*name a writable directory"):
            agent_settings._create_log_dir()
