"""Recognizing the guardian of a killed agent in /proc."""

import io
import os
from contextlib import contextmanager
from unittest import TestCase, mock

from flodl_tw.agent.workers import guardian

COMMAND = b"\0".join([b"python", b"guardian.py", b"30", b"", b"7", b"head:29500#1", b""])


@contextmanager
def fake_proc(parent=b"7", read_link=FileNotFoundError, pids=b"4711"):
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
        yield


def find_orphans(*args):
    with fake_proc(*args):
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

    def test_orphan_of_any_host_of_the_same_controller_is_found(self):
        with fake_proc(b"1"):
            found = [guardian.find_orphans(label) for label in ("head:29500#0", "head:29500#1", "head:2950#1")]
        self.assertEqual(found, [[4711], [4711], []])

    def test_running_guardian_is_found_only_for_its_own_host(self):
        with fake_proc():
            found = [guardian.is_running(label) for label in ("head:29500#1", "head:29500#0", "head:29501#1")]
        self.assertEqual(found, [True, False, False])
