"""The state directory, token files and atomic writes."""

from __future__ import annotations

import errno
import fcntl
import os
import socket
import stat
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

from flodl_tw.config.reader import OptionReader
from flodl_tw.config.token_file import load_token, read_token_file
from flodl_tw.core.errors import SettingError
from flodl_tw.storage.state_dir import adopt_state_dir, load_or_create_token, load_state_token, lock_state_dir
from flodl_tw.util.files import check_writable, write_atomically
from tests.support.backports import chdir, enter_context
from tests.support.capabilities import can_change_user

TOKEN = "0f" * 16


class StateTestCase(unittest.TestCase):
    def setUp(self) -> None:
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        self.directory = Path(temp_dir.name)

    def refused(self, path: Path) -> str:
        with self.assertRaises(SettingError) as caught:
            check_writable("--port-file", path)
        return str(caught.exception)


class WritableTests(StateTestCase):
    def test_non_regular_file_is_refused(self) -> None:
        pipe, link, target = self.directory / "pipe", self.directory / "link", self.directory / "target"
        os.mkfifo(pipe)
        target.touch()
        link.symlink_to(target)
        for path in (pipe, link, self.directory, Path("/dev/null")):
            with self.subTest(path=path):
                line = self.refused(path)
                self.assertIn(f"--port-file {path}: it cannot be written (not a regular file", line)
        self.assertTrue(stat.S_ISFIFO(pipe.stat().st_mode))
        self.assertTrue(link.is_symlink())

    def test_missing_directory_is_reported(self) -> None:
        self.assertIn("No such file or directory", self.refused(self.directory / "missing" / "port"))

    def test_check_leaves_nothing_behind(self) -> None:
        check_writable("--port-file", self.directory / "port")
        self.assertEqual(list(self.directory.iterdir()), [])

    def test_symlink_at_temporary_path_is_not_followed(self) -> None:
        """In a shared directory, other users can predict the temporary name."""
        path, theirs = self.directory / "port", self.directory / "theirs"
        for target, write in ((theirs, lambda: write_atomically(path, "1\n")), (self.directory / "made", self.check)):
            theirs.write_text("theirs")
            (self.directory / f".port.{os.getpid()}").symlink_to(target)
            write()
            self.assertEqual(theirs.read_text(), "theirs")
            self.assertFalse((self.directory / "made").exists())
        self.assertEqual(path.read_text(), "1\n")
        self.assertFalse(path.is_symlink())

    def check(self) -> None:
        check_writable("--port-file", self.directory / "port")

    def test_atomic_write_replaces_file(self) -> None:
        path = self.directory / "port"
        path.write_text("an older and longer text")
        check_writable("--port-file", path)
        write_atomically(path, "1\n")
        self.assertEqual((path.read_text(), stat.S_IMODE(path.stat().st_mode) & 0o600), ("1\n", 0o600))
        self.assertEqual([entry.name for entry in self.directory.iterdir()], ["port"])


class TokenTests(StateTestCase):
    def test_generated_token_is_persistent_and_private(self) -> None:
        directory = lock_state_dir(self.directory, 29500)
        token = load_or_create_token(directory / "token")
        self.assertEqual(load_or_create_token(directory / "token"), token)
        self.assertEqual(stat.S_IMODE((directory / "token").stat().st_mode), 0o600)
        self.assertEqual(stat.S_IMODE(directory.stat().st_mode), 0o700)
        self.assertEqual(read_token_file(str(directory / "token")), token)

    def test_corrupt_token_error_names_state_dir(self) -> None:
        path = self.directory / "token"
        path.write_text("bad")
        path.chmod(0o600)
        with self.assertRaises(SettingError) as caught:
            load_or_create_token(path)
        self.assertIn(f"--state-dir {path}: ", str(caught.exception))
        self.assertIn("32 hex", str(caught.exception))

    def test_token_passed_as_path_is_redacted(self) -> None:
        with self.assertRaises(SettingError) as caught:
            read_token_file("00112233445566778899aabbccddeeff")
        self.assertIn("--token-file (not shown): cannot be read", str(caught.exception))
        self.assertNotIn("00112233", str(caught.exception))

    def test_token_like_file_name_is_redacted(self) -> None:
        name = "00112233445566778899aabbccddeeff"
        path = self.directory / name
        path.write_text(name)
        with chdir(self.directory):
            path.chmod(0o644)
            with self.assertRaises(SettingError) as caught:
                read_token_file(name)
            self.assertNotIn(name, str(caught.exception))
            path.chmod(0o600)
            loaded = load_token(OptionReader({"token-file": name}, {}))
        self.assertEqual(loaded, (bytes.fromhex(name), "(not shown)"))

    def test_token_is_stored_per_host_and_port(self) -> None:
        lines: list[str] = []
        tokens = set()
        for host, port in (("box-a", 29500), ("box-b", 29500), ("box-a", 29501)):
            with mock.patch("socket.gethostname", return_value=host):
                token, path = load_state_token(lock_state_dir(self.directory, port, lines.append), port)
            self.assertEqual(path, self.directory / f"{host}-{port}" / "token")
            tokens.add(token)
        self.assertEqual((len(tokens), lines), (3, []))

    def test_hostname_is_sanitized_in_state_dir_name(self) -> None:
        with mock.patch("socket.gethostname", return_value="../a b"):
            self.assertEqual(lock_state_dir(self.directory, 1), self.directory / ".._a_b-1")

    def test_legacy_token_path_is_read(self) -> None:
        older = self.directory / "29500"
        older.mkdir()
        (older / "token").write_text(TOKEN)
        (older / "token").chmod(0o600)
        found = load_state_token(lock_state_dir(self.directory, 29500, self.fail), 29500)
        self.assertEqual(found, (bytes.fromhex(TOKEN), older / "token"))

    def test_missing_lock_support_warns_once(self) -> None:
        for number in (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP):
            with self.subTest(errno.errorcode[number]):
                lines: list[str] = []
                with mock.patch.object(fcntl, "flock", side_effect=OSError(number, os.strerror(number))):
                    path = lock_state_dir(self.directory, 29500, lines.append)
                self.assertEqual(len(lines), 1)
                self.assertIn(f"--state-dir {path}: ", lines[0])
                self.assertIn(os.strerror(number), lines[0])

    def test_symlinks_and_foreign_owner_are_refused(self) -> None:
        path = self.directory / f"{socket.gethostname()}-29500"
        elsewhere = self.directory / "elsewhere"
        elsewhere.mkdir(mode=0o755)
        path.symlink_to(elsewhere)
        self.assertIn("symlink", self.state_token_error())
        self.assertEqual(stat.S_IMODE(elsewhere.stat().st_mode), 0o755)
        path.unlink()
        path.mkdir()
        (path / "lock").symlink_to(self.directory / "made")
        self.assertIn(f"--state-dir {path}: it cannot be used", self.state_token_error())
        for only_for_token in (False, True):
            with self.assertRaises(SettingError) as caught:
                lock_state_dir(path.parent, int(path.name.rpartition("-")[2]), only_for_token=only_for_token)
            self.assertEqual("--token-file" in str(caught.exception), only_for_token)
        self.assertFalse((self.directory / "made").exists())
        (path / "lock").unlink()
        (self.directory / "given").write_text(TOKEN)
        (self.directory / "given").chmod(0o600)
        (path / "token").symlink_to(self.directory / "given")
        self.assertIn("symlink", self.state_token_error())
        with mock.patch("os.geteuid", return_value=os.geteuid() + 1):
            self.assertIn(f"uid {os.geteuid() - 1}", self.state_token_error())

    def state_token_error(self) -> str:
        with self.assertRaises(SettingError) as caught:
            load_state_token(lock_state_dir(self.directory, 29500, self.fail), 29500)
        return str(caught.exception)

    def test_state_root_may_be_symlink(self) -> None:
        """Accept the symlink that systemd creates with DynamicUser."""
        (self.directory / "private").mkdir()
        (self.directory / "link").symlink_to(self.directory / "private")
        token, path = load_state_token(lock_state_dir(self.directory / "link", 29500, self.fail), 29500)
        self.assertEqual(read_token_file(str(path)), token)

    def test_full_disk_leaves_nothing(self) -> None:
        full = OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with mock.patch.object(Path, "replace", side_effect=full), self.assertRaises(OSError):
            write_atomically(self.directory / "port", "1\n")
        with mock.patch("secrets.token_hex", side_effect=full), self.assertRaises(SettingError):
            load_or_create_token(self.directory / "token")
        self.assertEqual(list(self.directory.iterdir()), [])

    def token_file(self, mode: int) -> str:
        path = self.directory / f"mounted-{mode:o}"
        path.write_text(TOKEN)
        path.chmod(mode)
        return str(path)

    def load_warnings(self, path: str, **environ: str) -> list[str]:
        """Load the token file and return the warnings."""
        lines: list[str] = []
        loaded = load_token(OptionReader({"token-file": path}, environ), lines.append)
        self.assertEqual(loaded, (bytes.fromhex(TOKEN), path))
        return lines

    def test_readable_file_with_a_fixed_mode_is_accepted_with_warning(self) -> None:
        read_only = SimpleNamespace(f_flag=os.ST_RDONLY)
        # The temporary directory may be on a tmpfs.
        enter_context(self, mock.patch("flodl_tw.util.proc.list_mounts", list))
        for mode in (0o440, 0o444, 0o644):
            path = self.token_file(mode)
            with self.subTest(mode=oct(mode)):
                with self.assertRaises(SettingError) as caught:
                    read_token_file(path)
                self.assertIn(f"chmod 600 {path}", str(caught.exception))
                with mock.patch("os.fstatvfs", return_value=read_only):
                    (line,) = self.load_warnings(path)
                self.assertIn(f"--token-file {path}: ", line)
                self.assertIn(f"mode {mode:04o}", line)
                (line,) = self.load_warnings(path, CREDENTIALS_DIRECTORY=str(self.directory))
                self.assertIn("using it", line)
                with self.assertRaises(SettingError):
                    self.load_warnings(path, CREDENTIALS_DIRECTORY=str(self.directory / "other"))

    def test_foreign_file_is_accepted_unless_group_writable(self) -> None:
        if not can_change_user():
            self.skipTest("only root can give a file away")
        for mode, count in ((0o444, 1), (0o400, 0)):
            path = self.token_file(mode)
            os.chown(path, 12345, -1)
            self.assertEqual(len(self.load_warnings(path)), count)
        path = self.token_file(0o464)
        os.chown(path, 12345, -1)
        with self.assertRaises(SettingError):
            self.load_warnings(path)

    def test_second_controller_cannot_lock_directory(self) -> None:
        lock_state_dir(self.directory, 29500)
        with self.assertRaises(SettingError) as caught:
            lock_state_dir(self.directory, 29500)
        self.assertIn("another controller", str(caught.exception))
        lock_state_dir(self.directory, 29501)


class HostNameChangeTests(StateTestCase):
    """A state directory that was written under another host name."""

    def create(self, name: str, mtime: int = 1) -> Path:
        path = self.directory / name
        path.mkdir()
        (path / "lock").touch()
        os.utime(path, (mtime, mtime))
        return path

    def adopt(self) -> tuple[list[str], int]:
        """Return the directory names afterwards and the number of warnings."""
        warnings: list[str] = []
        with mock.patch("socket.gethostname", return_value="new"):
            adopt_state_dir(self.directory, 80, warnings.append)
        return sorted(os.listdir(self.directory)), len(warnings)

    def test_most_recent_directory_of_the_port_is_renamed(self) -> None:
        for name, mtime in (("a-80", 1), ("b-80", 3), ("c-80", 2), ("d-8080", 4)):
            self.create(name, mtime)
        self.assertEqual(self.adopt(), (["a-80", "c-80", "d-8080", "new-80"], 1))

    def test_directory_of_the_current_host_wins(self) -> None:
        self.create("new-80")
        self.create("old-80", 2)
        self.assertEqual(self.adopt(), (["new-80", "old-80"], 0))

    def test_directory_of_a_running_controller_is_left_in_place(self) -> None:
        with (self.create("old-80") / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            self.assertEqual(self.adopt(), (["old-80"], 1))

    def test_nothing_is_renamed_without_lock_support(self) -> None:
        self.create("old-80")
        with mock.patch.object(fcntl, "flock", side_effect=OSError(errno.ENOLCK, "No locks available")):
            self.assertEqual(self.adopt(), (["old-80"], 1))

    def test_symlink_is_not_adopted(self) -> None:
        (self.directory / "old-80").symlink_to(self.create("elsewhere"))
        self.assertEqual(self.adopt(), (["elsewhere", "old-80"], 1))

    def test_unrelated_directory_is_ignored(self) -> None:
        (self.directory / "checkpoint-80").mkdir()
        self.assertEqual(self.adopt(), (["checkpoint-80"], 0))
