"""An ``output_dir`` with imitated checkpoints."""

import json
import shlex
import tempfile
import zipfile
from pathlib import Path
from unittest import TestCase

from flodl_tw.agent.rank_site.flodl_resume.checkpoints import list_checkpoints
from flodl_tw.agent.rank_site.flodl_resume.choice import Survey, choose_checkpoint
from flodl_tw.agent.rank_site.flodl_resume.record import OVERRIDE_NAME, CannotResumeError, Record, Save

SETTINGS = {"learning_rate": 0.1}
STAMP_1 = {"format": 1, "job": "job", "round": 0, "slurm_job": "7", "requeues": 0, "training_index": 0, "step": 5}
STAMP_1 |= {"global_batch_size": 8, "follows_epoch_end": False, "ends_pass": False, "uncounted_passes": 0}
STAMP_1 |= {"is_stopped_by_evaluation": False, "unsaved_checksum": None, "has_announced_rewind": False}


def create_stamp(**changes):
    """Return the ``stateful_callbacks`` of a stamped checkpoint."""
    return {"flodl_tw": {"args": {}, "attributes": STAMP_1 | changes}}


class ChoiceTestCase(TestCase):
    def setUp(self):
        self.directory = self.create_directory()
        self.record = Record(SETTINGS)

    def create_directory(self):
        temporary = tempfile.TemporaryDirectory(suffix=" it's")
        self.addCleanup(temporary.cleanup)
        return Path(temporary.name)

    def save(self, step, ranks=(0, 1), directory=None, **state):
        path = (directory or self.directory) / f"checkpoint-{step}"
        path.mkdir()
        for rank in ranks:
            zipfile.ZipFile(path / f"rng_state_{rank}.pth", "w").close()
        if 0 in ranks:
            for name in ("model.safetensors", "optimizer.pt", "scheduler.pt"):
                (path / name).touch()
            state = {"global_step": step, "max_steps": 22, "epoch": step / 9, "num_train_epochs": 3} | state
            (path / "trainer_state.json").write_text(json.dumps(state))
        self.record.saves.setdefault(step, Save(2, is_first=not self.record.saves))
        return path

    def survey(self, settings=SETTINGS, directories=None, has_override=False, job="job", round_number=0, **fields):
        directories = directories or [self.directory] * 2
        views = [
            list_checkpoints(str(directory), rank, self.record, is_writer=rank == 0)
            for rank, directory in enumerate(directories)
        ]
        return Survey(str(directories[0]), settings, self.record, has_override, job, round_number, views, **fields)

    def choose(self, *args, **kwargs):
        step, self.new_record = choose_checkpoint(self.survey(*args, **kwargs))
        return step

    def assert_refused(self, reason, *, can_override=False, **options):
        with self.assertRaisesRegex(CannotResumeError, reason) as caught:
            self.choose(**options)
        command = shlex.split(str(caught.exception).partition(", run: ")[2])
        self.assertEqual(command, ["touch", str(self.directory / OVERRIDE_NAME)] * can_override)
