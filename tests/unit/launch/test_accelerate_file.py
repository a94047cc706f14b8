"""Hints for a file that Accelerate has failed on."""

import os
import tempfile
import unittest
from pathlib import Path

from flodl_tw.launch.accelerate.config_file import suggest_fix


class HintTests(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path = Path(directory.name, "config.yaml")

    def suggest(self, data):
        self.path.write_bytes(data)
        return suggest_fix(str(self.path)).replace(str(self.path), "FILE")

    def test_mistake_is_named(self):
        for data, start in (
            (b"", "FILE has no keys"),
            (b"# only a comment\r\n", "FILE has no keys"),
            ("num_processes: 2".encode("utf-16"), "FILE is not UTF-8"),
            (b"num_processes: '2'", "in FILE, change num_processes from '2' to a whole number"),
            (b'{"num_processes": 2, "num_machines": "2"}', "in FILE, change num_machines from '2' to"),
            (b"gpu_ids: All", "in FILE, change gpu_ids from 'All' to all"),
            (b"gpu_ids: 0", "in FILE, change gpu_ids from 0 to all"),
            (b'gpu_ids: "\\e"', r"in FILE, change gpu_ids from '\x1b' to all"),
        ):
            self.assertEqual(self.suggest(data)[: len(start)], start)

    def test_only_the_file_is_named_if_no_key_is_at_fault(self):
        for data in (b"num_processes: 2\ngpu_ids: all", b"gpu_ids: 0,1", b"gpu_ids: GPU-8f6a", b"a: [", b"[" * 5000):
            self.assertEqual(self.suggest(data), "check its options and FILE")

    def test_pipe_is_not_read(self):
        os.mkfifo(self.path)
        self.assertEqual(suggest_fix(str(self.path)), f"check its options and {self.path}")
