"""The step file that ``--auto-resume`` writes."""

import copy
import os
import tempfile
import unittest
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

from flodl_tw.agent.rank_site.flodl_resume.steps import StepWriter
from flodl_tw.core.status.step_file import STEP_FILE_VARIABLE, parse_step_file


class StepWriterTests(unittest.TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path = Path(directory.name, "step.json")
        with patch.dict(os.environ, {STEP_FILE_VARIABLE: str(self.path)}):
            self.writer = StepWriter()
        self.callback = Mock()
        self.handler = SimpleNamespace(**dict.fromkeys(("on_train_begin", "on_step_end", "on_save"), self.callback))
        self.state = SimpleNamespace(max_steps=1e2)
        self.trainer = SimpleNamespace(callback_handler=self.handler, state=self.state)

    def fire(self, event, step):
        self.state.global_step = step
        self.assertIs(getattr(self.handler, event)(None, self.state, None), self.callback.return_value)

    def read(self):
        return parse_step_file(self.path.read_bytes())

    def test_each_change_is_one_write(self):
        with self.writer.watch(self.trainer), patch.object(os, "pwrite", wraps=os.pwrite) as write:
            self.fire("on_train_begin", 20)
            self.assertEqual(self.read(), (20, 20, 100, 20))
            for event in ("on_step_end", "on_step_end", "on_save"):
                self.fire(event, 21)
        self.assertEqual((self.read(), write.call_count), ((21, 20, 100, 21), 3))
        self.assertEqual(set(vars(self.handler).values()), {self.callback})

    def test_failed_callback_counts_the_step_but_not_the_save(self):
        self.callback.side_effect = OSError
        with self.writer.watch(self.trainer):
            for event in ("on_step_end", "on_save"):
                self.assertRaises(OSError, self.fire, event, 33)
        self.assertEqual(self.read(), (33, 0, 100, None))

    def test_shorter_values_replace_longer_ones(self):
        with self.writer.watch(self.trainer):
            for step, self.state.max_steps in ((2**53, 2**53), (0, float("inf"))):
                self.fire("on_train_begin", step)
        self.assertEqual(self.read(), (0, 0, None, None))

    def test_writer_survives_failures_and_recovers(self):
        with self.writer.watch(self.trainer):
            os.mkfifo(self.path)
            self.fire("on_train_begin", 0)
            self.path.unlink()
            with patch.object(os, "pwrite", side_effect=OSError):
                self.fire("on_step_end", 1)
            self.path.unlink()
            self.fire("on_save", 1)
        self.assertEqual(self.read(), (1, 0, 100, 1))

    def test_copy_neither_writes_nor_closes_the_descriptor(self):
        with self.writer.watch(self.trainer):
            self.fire("on_step_end", 1)
            copy.deepcopy(self.writer).record_save(self.state)
            self.assertIsNone(self.read().saved_step)
            self.fire("on_step_end", 2)
        self.assertEqual(self.read().step, 2)

    def test_alarm_reaches_the_program(self):
        with self.writer.watch(self.trainer), patch.object(os, "pwrite", side_effect=TimeoutError("too slow")):
            self.assertRaises(TimeoutError, self.fire, "on_step_end", 1)
