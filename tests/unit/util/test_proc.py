"""Parsing the files of /proc."""

import os
import tempfile
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.util import proc


class OwnProcessTests(SynchronousTestCase):
    def test_stat_agrees_with_the_system_calls(self):
        stat = proc.read_stat("self")
        expected = (os.getpid(), os.getppid(), os.getpgrp(), os.getsid(0))
        self.assertEqual((stat.pid, stat.parent, stat.group, stat.session), expected)

    def test_open_file_is_listed(self):
        with open(__file__, "rb"):
            self.assertIn(os.path.realpath(__file__), proc.list_open_files("self"))


class FileTests(SynchronousTestCase):
    def write(self, name, data):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.patch(proc, "ROOT", directory.name)
        path = Path(directory.name, "self", name)
        path.parent.mkdir()
        path.write_bytes(data)

    def test_each_field_of_stat_has_its_index_whatever_the_name_is(self):
        self.write("stat", b"1 (a) \xff (\n) Z " + b" ".join(b"%d" % index for index in range(4, 53)) + b"\n")
        self.assertEqual(proc.read_stat("self"), ("Z", 1, 4, 5, 6, 7, 10 + 11 + 12 + 13, 29, 33, 20, 22, 24, 52))

    def test_fields_that_a_sandbox_omits_are_zero(self):
        self.write("stat", b"7 (a) Z 1")
        self.assertEqual(proc.read_stat("self"), proc.Stat("Z", pid=7, parent=1))

    def test_file_is_read_to_its_end(self):
        self.write("environ", b"A=" + b"x" * 200_000 + b"\0B=c=d\0")
        self.assertEqual(proc.read_environ("self"), {"A": "x" * 200_000, "B": "c=d"})

    def test_cgroups_of_both_versions(self):
        self.write("cgroup", b"4:cpu,memory:/slurm/job:1\n0::/\n")
        self.assertEqual(proc.read_cgroups(), {"cpu": "slurm/job:1", "memory": "slurm/job:1", "": ""})
