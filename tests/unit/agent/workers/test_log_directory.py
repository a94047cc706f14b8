"""A job's private subdirectory of ``--log-dir``."""

import os
import stat
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest import TestCase
from unittest.mock import patch

from flodl_tw.agent.workers.log_directory import LogDirectory, choose_directory_name, claim_log_directory
from flodl_tw.core.wire.assignment import Group

JOB = "d9a588d22a85"
RUN = "0123456789abcdef"


class NameTests(TestCase):
    def test_controllers_id_wins_over_one_that_the_hosts_chose(self):
        self.assertEqual(choose_directory_name(Group(0, 1, RUN)), RUN)
        self.assertEqual(choose_directory_name(Group(0, 1, RUN, unique_id=JOB)), JOB)

    def test_missing_or_unsafe_id_is_replaced_for_each_run(self):
        groups = [None, None, *(Group(0, 1, name) for name in ("", "..", "/etc", f"{JOB}/..", f"{JOB}\n", "a" * 300))]
        names = set(map(choose_directory_name, groups))
        self.assertEqual(len(names), len(groups))
        for name in names:
            self.assertRegex(name, r"\A[0-9a-f]{16}\Z")


class DirectoryTests(TestCase):
    def setUp(self):
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        self.parent = Path(temp_dir.name, "logs")
        self.parent.mkdir()
        self.shared = self.parent / JOB

    def claim(self):
        """Claim the directory as another host would."""
        claim_log_directory.cache_clear()
        return claim_log_directory(self.parent, JOB)

    def assert_own_directory(self):
        directory = self.claim()
        self.assertEqual(directory.path.parent, self.parent)
        self.assertRegex(directory.path.name, f"^{JOB}-")
        self.assertEqual(stat.S_IMODE(directory.path.lstat().st_mode), 0o700)
        # The next round and the report get the same one.
        self.assertEqual(claim_log_directory(self.parent, JOB), directory)

    def test_hosts_share_one_private_directory(self):
        self.assertEqual([self.claim().path, self.claim().path], [self.shared] * 2)
        self.assertEqual(list(self.parent.iterdir()), [self.shared])
        self.assertEqual(stat.S_IMODE(self.shared.stat().st_mode), 0o700)

    def test_writable_directory_of_another_user_is_not_used(self):
        self.shared.mkdir()
        foreign = SimpleNamespace(st_mode=stat.S_IFDIR | 0o777, st_uid=os.geteuid() + 1)
        lstat = Path.lstat
        with patch.object(Path, "lstat", lambda path: foreign if path == self.shared else lstat(path)):
            self.assert_own_directory()

    def test_unwritable_directory_is_not_used(self):
        with patch("os.access", return_value=False):
            self.assert_own_directory()

    def test_symlink_or_file_is_not_used(self):
        for target in (self.parent, self.parent / "missing"):
            self.shared.symlink_to(target)
            self.assert_own_directory()
            self.shared.unlink()
        self.shared.touch(mode=0o700)
        self.assert_own_directory()
        self.assertFalse((self.parent / "missing").exists())

    def test_hosts_share_it_on_a_file_system_that_changes_the_owner(self):
        with patch("os.geteuid", return_value=os.geteuid() + 1):
            self.assertEqual([self.claim().path, self.claim().path], [self.shared] * 2)
            with self.claim().open():
                self.assertEqual(list(self.parent.iterdir()), [self.shared])

    def test_removed_directory_is_recreated_as_private(self):
        directory = self.claim()
        self.parent.rename(self.parent.with_name("old"))
        with directory.open():
            self.assertEqual(stat.S_IMODE(self.shared.stat().st_mode), 0o700)

    def test_missing_mount_is_not_recreated(self):
        directory = LogDirectory(self.parent / "mount/logs" / JOB, os.geteuid())
        with self.assertRaises(FileNotFoundError), directory.open():
            pass

    def test_replacement_by_a_symlink_is_refused(self):
        directory = self.claim()
        self.shared.rmdir()
        self.shared.symlink_to(self.parent)
        with self.assertRaises(OSError), directory.open():
            pass
