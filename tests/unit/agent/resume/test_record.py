"""The stored format of ``--auto-resume``."""

import json
import tempfile
from pathlib import Path
from unittest import TestCase

from flodl_tw.agent.rank_site.flodl_resume.record import (
    RECORD_NAME,
    CannotResumeError,
    Origin,
    Record,
    Save,
    read_record,
    write_record,
)

FORMAT_1 = {
    "format": 1,
    "settings": {"learning_rate": 0.1},
    "saves": {"5": {"ranks": 2, "is_first": True, "weights": 7, "replaces": None}},
    "is_reused": False,
    "is_finished": True,
    "job": "job",
    "round": 3,
}
RECORD = Record({"learning_rate": 0.1}, {5: Save(2, True, 7)}, False, True, "job", 3)


class RecordTests(TestCase):
    def setUp(self):
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.directory = temporary.name
        self.path = Path(self.directory, RECORD_NAME)

    def read(self, values):
        self.path.write_text(json.dumps(values))
        return read_record(self.directory)

    def test_format_1(self):
        self.assertEqual(self.read(FORMAT_1 | {"later key": 1}), RECORD)
        write_record(self.directory, RECORD, 0)
        save = FORMAT_1["saves"]["5"] | {"precedes_origin": False, "has_other_length": False, "batch_size": None}
        save["is_extra"] = False
        self.assertEqual(
            json.loads(self.path.read_text()), FORMAT_1 | {"saves": {"5": save}, "origin": None, "final_step": None}
        )
        self.assertEqual(list(self.path.parent.iterdir()), [self.path])

    def test_origin(self):
        origin = {"path": "/a", "job": "b", "round": 1, "slurm_job": "7", "requeues": 2, "later key": 1}
        self.assertEqual(self.read(FORMAT_1 | {"origin": origin}).origin, Origin("/a", "b", 1, "7", 2))
        for damaged in ("x", [1], {"path": "/a"}, origin | {"round": None}, origin | {"requeues": "2"}):
            self.assertIsNone(self.read(FORMAT_1 | {"origin": damaged}), damaged)

    def test_newer_format_is_refused(self):
        with self.assertRaisesRegex(CannotResumeError, "format 2.*upgrade"):
            self.read({"format": 2})

    def test_damaged_record_counts_as_missing(self):
        for name in ("format", "settings", "saves", "round"):
            for value in (None, [], "x"):
                self.assertIsNone(self.read(FORMAT_1 | {name: value}), (name, value))
        for text in (b"", b"{", b"\xff", b"{}", b"[" * 100_000):
            self.path.write_bytes(text)
            self.assertIsNone(read_record(self.directory), text[:9])
