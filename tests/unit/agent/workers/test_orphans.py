"""Recognizing the guardian of a killed agent in /proc."""

import io
import os
from unittest import TestCase, mock

from flodl_tw.agent.workers import guardian

COMMAND = b"\0".join([b"python", b"guardian.py", b"30", b"", b"7", b"head:29500", b""])


def find_orphans(parent, read_link, pids=b"4711"):
    files = {
        "/proc/4711/cmdline": COMMAND,
        "/proc/4711/status": b"Name:\tpython\nNSpid:\t" + pids,
        "/proc/self/status": b"Name:\tpython\nNSpid:\t4800",
    }
    with (
        mock.patch("os.listdir", return_value=["4711"]),
        mock.patch("builtins.open", lambda path, mode: io.BytesIO(files[path])),
        mock.patch("os.stat", return_value=mock.Mock(st_uid=os.geteuid())),
        mock.patch("os.readlink", side_effect=read_link),
        mock.patch.object(guardian, "read_proc_stat", return_value=[b"S", parent]),
    ):
        return guardian.find_orphans("head:29500")


class OrphanTests(TestCase):
    def test_guardian_is_an_orphan_once_its_parent_changes(self):
        self.assertEqual(find_orphans(b"7", ["pid:[1]", "pid:[1]"]), [])
        self.assertEqual(find_orphans(b"1", ["pid:[1]", "pid:[1]"]), [4711])

    def test_guardian_in_a_container_is_ignored(self):
        self.assertEqual(find_orphans(b"4710", ["pid:[2]", "pid:[1]"]), [])

    def test_orphan_is_found_on_a_kernel_without_namespaces(self):
        self.assertEqual(find_orphans(b"1", FileNotFoundError), [4711])

    def test_orphan_is_found_in_another_user_namespace(self):
        self.assertEqual(find_orphans(b"1", [PermissionError, "pid:[1]"]), [4711])

    def test_guardian_in_an_unreadable_container_is_ignored(self):
        self.assertEqual(find_orphans(b"4710", [PermissionError, "pid:[1]"], b"4711\t8"), [])
