"""A token on a read-only file system in memory, as in a Kubernetes Secret, may have any mode."""

import os
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

from flodl_tw.config.token_file import read_token_file, token_permission_warning
from flodl_tw.core.errors import SettingError
from flodl_tw.util import proc
from tests.support.backports import enter_context

TOKEN = bytes(range(16))


class MountedSecretTests(unittest.TestCase):
    def setUp(self):
        directory = Path(enter_context(self, tempfile.TemporaryDirectory()))
        self.path = directory / "token"
        self.path.write_text(TOKEN.hex())
        self.path.chmod(0o444)
        self.mountinfo = directory / "self/mountinfo"
        self.mountinfo.parent.mkdir()
        enter_context(self, patch.object(proc, "ROOT", str(directory)))

    def mount(self, file_system, flags=os.ST_RDONLY):
        device = self.path.stat().st_dev
        number = f"{os.major(device)}:{os.minor(device)}"
        other = f"20 1 {number}0 / /dev/shm ro - tmpfs tmpfs rw\n"
        own = f"21 1 {number} / /run/secrets/caf\xe9 ro,relatime master:3 - {file_system} tmpfs rw,size=4k\n"
        self.mountinfo.write_text(other + own, encoding="latin-1")
        for name in ("statvfs", "fstatvfs"):
            enter_context(self, patch.object(os, name, return_value=SimpleNamespace(f_flag=flags)))

    def list_warnings(self):
        """Return the warnings about the file as a token file, and as a cluster file."""
        warnings = []
        self.assertEqual(read_token_file(str(self.path), warn=warnings.append), TOKEN)
        warnings.append(token_permission_warning("--cluster", str(self.path)))
        return list(filter(None, warnings))

    def test_secret_causes_no_warning(self):
        for file_system in ("tmpfs", "ramfs"):
            self.mount(file_system)
            for mode in (0o440, 0o444, 0o644):
                self.path.chmod(mode)
                self.assertEqual(self.list_warnings(), [])

    def test_read_only_disk_causes_warnings(self):
        for file_system in ("ext4", "nfs4"):
            self.mount(file_system)
            self.assertEqual(len(self.list_warnings()), 2)

    def test_unknown_file_system_causes_warnings(self):
        self.mount("tmpfs")
        self.mountinfo.unlink()
        self.assertEqual(len(self.list_warnings()), 2)

    def test_writable_tmpfs_is_refused(self):
        self.mount("tmpfs", flags=0)
        self.assertRaisesRegex(SettingError, "chmod 600", read_token_file, str(self.path))
        self.assertIn("chmod 600", token_permission_warning("--cluster", str(self.path)))
