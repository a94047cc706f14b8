"""Each ``output_dir`` that a release's ``--auto-resume`` wrote.

In ``auto-resume``, checkpoints 5 and 10 are complete, and 15 is torn. In ``stopped-training``, a stop has saved
checkpoint 7 of a requeued Slurm job that groups its rows by length.
"""

from __future__ import annotations

import base64
import json
import os
import tempfile
import unittest
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.compat import DATA, RELEASES, list_releases_since
from tests.compat.api import load
from tests.compat.machine import copy_fixture
from tests.compat.scenarios import flatten

PACKAGE = "agent.rank_site.flodl_resume"
RECORD_NAME = "_flodl_tw_resume.json"


def read_values(directory: Path) -> set[str]:
    return set(flatten(json.loads((directory / RECORD_NAME).read_text()), exact=True))


def read_state(checkpoint: Path) -> Any:
    return json.loads((checkpoint / "trainer_state.json").read_text())


def choose_step(directory: Path, **changes: Any) -> int:
    """Return the step from which a new job of two ranks resumes, with these changes to the recorded settings."""
    record = load(f"{PACKAGE}.record:read_record")(str(directory))
    list_checkpoints = load(f"{PACKAGE}.checkpoints:list_checkpoints")
    views = [list_checkpoints(str(directory), rank, record, is_writer=rank == 0) for rank in (0, 1)]
    settings = json.loads((directory / RECORD_NAME).read_text())["settings"] | changes
    choice = load(f"{PACKAGE}.choice:")
    survey = choice.Survey(str(directory), settings, record, has_override=False, job="new-job", round=0, views=views)
    step, _ = choice.choose_checkpoint(survey)
    return step


class OutputDirTests(unittest.TestCase):
    def copy_directories(self) -> Iterator[tuple[str, Path]]:
        """Yield each release's version, and a copy of its directory."""
        parent = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for release in list_releases_since("0.9.0"):
            version = RELEASES[release]
            yield version, copy_fixture(DATA / release / "auto-resume" / "out", parent / version)

    def test_record_keeps_every_value(self) -> None:
        records = load(f"{PACKAGE}.record:")
        for version, directory in self.copy_directories():
            record = records.read_record(str(directory))
            self.assertIsNotNone(record, version)
            self.assertEqual(sorted(record.saves), [5, 10, 15], version)
            records.write_record(str(directory / "new"), record, 0)
            self.assertEqual(read_values(directory) - read_values(directory / "new"), set(), version)

    def test_record_of_a_named_checkpoint_keeps_every_value(self) -> None:
        records = load(f"{PACKAGE}.record:")
        for release in list_releases_since("0.10.0"):
            source = DATA / release / "named-checkpoint"
            record = records.read_record(str(source))
            self.assertEqual((record.origin.slurm_job, record.origin.requeues), ("7", 1), release)
            self.assertTrue(record.saves[10].precedes_origin, release)
            target = Path(self.enterContext(tempfile.TemporaryDirectory()))
            records.write_record(str(target), record, 0)
            self.assertEqual(read_values(source) - read_values(target), set(), release)

    def test_record_of_a_stop_keeps_every_value(self) -> None:
        records = load(f"{PACKAGE}.record:")
        for release in list_releases_since("0.13.0"):
            source = DATA / release / "stopped-training" / "out"
            record = records.read_record(str(source))
            self.assertTrue(record.saves[7].is_extra, release)
            target = Path(self.enterContext(tempfile.TemporaryDirectory()))
            records.write_record(str(target), record, 0)
            self.assertEqual(read_values(source) - read_values(target), set(), release)

    def test_last_complete_checkpoint_is_chosen_whatever_the_file_times(self) -> None:
        """Neither git nor a user's copy keeps modification times."""
        for version, directory in self.copy_directories():
            for direction in (1, 0, -1):
                for index, path in enumerate(sorted(directory.rglob("*"))):
                    modified_at = 1_000_000_000 + direction * index
                    os.utime(path, (modified_at, modified_at))
                self.assertEqual(choose_step(directory), 10, version)

    def test_checkpoint_needs_the_file_of_every_recorded_rank(self) -> None:
        for version, directory in self.copy_directories():
            (directory / "checkpoint-10" / "rng_state_1.pth").unlink()
            self.assertEqual(choose_step(directory), 5, version)

    def test_changed_setting_is_refused(self) -> None:
        for version, directory in self.copy_directories():
            with self.assertRaisesRegex(load(f"{PACKAGE}.record:CannotResumeError"), "learning_rate", msg=version):
                choose_step(directory, learning_rate=0.5)


class StampTests(unittest.TestCase):
    def test_stamp_keeps_every_value(self) -> None:
        for release in list_releases_since("0.13.0"):
            for checkpoint in ("auto-resume/out/checkpoint-10", "stopped-training/out/checkpoint-7"):
                state = read_state(DATA / release / checkpoint)
                stored = dict(state["stateful_callbacks"]["flodl_tw"]["attributes"])
                del stored["format"]
                stamp = load(f"{PACKAGE}.stamps:read_stamp")(state)
                self.assertIsNotNone(stamp, f"{release}/{checkpoint}")
                self.assertEqual({name: getattr(stamp, name) for name in stored}, stored)

    def test_only_a_grouped_training_has_a_generator_state(self) -> None:
        read_stamp = load(f"{PACKAGE}.stamps:read_stamp")
        for release in list_releases_since("0.13.0"):
            plain = read_stamp(read_state(DATA / release / "auto-resume/out/checkpoint-10"))
            grouped = read_stamp(read_state(DATA / release / "stopped-training/out/checkpoint-7"))
            self.assertIsNone(plain.generator_state, release)
            self.assertTrue(base64.b64decode(grouped.generator_state, validate=True), release)

    def test_stamp_is_recognized_after_a_restart_or_a_requeue(self) -> None:
        job = load(f"{PACKAGE}.job:Job")
        for release in list_releases_since("0.13.0"):
            state = read_state(DATA / release / "stopped-training/out/checkpoint-7")
            stamp = load(f"{PACKAGE}.stamps:read_stamp")(state)
            self.assertTrue(job(stamp.job, round=1).follows(stamp), release)
            self.assertTrue(job("new-job", slurm_job="7", requeues=2).follows(stamp), release)
            self.assertFalse(job("new-job", slurm_job="7", requeues=1).follows(stamp), release)
            self.assertFalse(job("new-job", slurm_job="8", requeues=2).follows(stamp), release)
