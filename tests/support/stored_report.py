"""An in-memory world whose report is saved to disk."""

import tempfile
from pathlib import Path

from flodl_tw.storage.report_reader import read_report
from tests.support.in_memory import InMemoryTestCase
from tests.unit.core.run.reporting import ReportingWorld


class WriterTestCase(InMemoryTestCase):
    def start(self, **options):
        temp_dir = tempfile.TemporaryDirectory()
        self.addCleanup(temp_dir.cleanup)
        self.world = ReportingWorld(history=Path(temp_dir.name), **options)
        self.path = Path(temp_dir.name, f"{self.world.run.run_id}.report")
        self.count = 0

    def train(self, secs):
        for _ in range(secs):
            self.count += 1
            self.world.report(*[self.count] * 3)

    def read(self):
        return read_report(self.path, self.fail)
