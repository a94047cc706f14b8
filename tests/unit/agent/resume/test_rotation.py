"""The list from which Trainer deletes, and the sync before a deletion."""

import errno
import os
import sys
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock, patch

from flodl_tw.agent.rank_site.flodl_resume.checkpoints import list_steps
from flodl_tw.agent.rank_site.flodl_resume.restorations.syncing import Syncer, is_own_file, sync_checkpoint
from flodl_tw.agent.rank_site.flodl_resume.rotation import Plan, steer_rotation
from flodl_tw.agent.rank_site.flodl_resume.wrapping import Patches
from tests.unit.agent.resume.cases import ChoiceTestCase


class Trainer:
    """Sorts by step, as old versions do."""

    def __init__(self, directory, step, best):
        self.args = SimpleNamespace(output_dir=str(directory))
        self.state = SimpleNamespace(global_step=step, best_model_checkpoint=best and f"{directory}/checkpoint-{best}")

    def _sorted_checkpoints(self):
        return [f"{self.args.output_dir}/checkpoint-{step}" for step in list_steps(self.args.output_dir)]

    def _rotate_checkpoints(self):
        return [int(path.rpartition("-")[2]) for path in self._sorted_checkpoints()]


class PlanTests(ChoiceTestCase):
    def list_for_deletion(self, step, plan, best=None):
        for each in (3, 5, 8, 20):
            (self.directory / f"checkpoint-{each}").mkdir(exist_ok=True)
        trainer = Trainer(self.directory, step, best)
        with Patches() as patches:
            steer_rotation(trainer, lambda: plan, patches)
            steps = trainer._rotate_checkpoints()
        self.assertEqual(vars(trainer).keys(), {"args", "state"})
        return steps

    def test_without_a_plan_trainer_is_left_alone(self):
        self.assertEqual(self.list_for_deletion(8, None), [3, 5, 8, 20])

    def test_new_checkpoint_is_last(self):
        self.assertEqual(self.list_for_deletion(8, Plan()), [3, 5, 20, 8])

    def test_spared_checkpoint_does_not_count(self):
        self.assertEqual(self.list_for_deletion(8, Plan(spared=[20])), [3, 5, 8])

    def test_expendable_checkpoint_is_first_unless_it_is_new_or_the_best(self):
        self.assertEqual(self.list_for_deletion(20, Plan(expendable=[8, 20])), [8, 3, 5, 20])
        self.assertEqual(self.list_for_deletion(20, Plan(expendable=[5]), best=5), [3, 8, 5, 20])

    def test_best_checkpoint_is_recognized_in_any_spelling_of_the_directory(self):
        self.directory = self.directory / ".." / self.directory.name
        self.assertEqual(self.list_for_deletion(20, Plan(expendable=[5]), best=5), [3, 8, 5, 20])


class SyncTests(ChoiceTestCase):
    NAMES = (
        *("model.safetensors", "rng_state_0.pth", "global_step5/mp_rank_00_model_states.pt"),
        *("rng_state_1.pth", "optimizer_0/__1_0.distcp", "global_step5/bf16_zero_pp_rank_1_mp_rank_00_optim_states.pt"),
    )

    def sync(self, rank, error=None):
        """Return the names of the files that a rank syncs."""
        names = {}
        for name in self.NAMES:
            path = self.directory / "checkpoint-5" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch()
            names[path.stat().st_ino] = name

        synced = []
        with patch("os.fsync", side_effect=error or (lambda descriptor: synced.append(os.fstat(descriptor).st_ino))):
            args = SimpleNamespace(process_index=rank, should_save=not rank)
            sync_checkpoint(str(self.directory / "checkpoint-5"), partial(is_own_file, args))
        return {names[number] for number in synced if number in names}

    def test_each_file_is_synced_by_its_writer(self):
        self.assertEqual([self.sync(rank) for rank in range(3)], [set(self.NAMES[:3]), set(self.NAMES[3:]), set()])

    def test_only_a_failed_write_is_an_error(self):
        self.assertEqual(self.sync(0, OSError(errno.EINVAL, "no fsync")), set())
        with self.assertRaisesRegex(OSError, "full.*checkpoint-5"):
            self.sync(0, OSError(errno.ENOSPC, "full"))

    def test_only_the_deletion_that_precedes_on_save_waits_for_the_ranks(self):
        events = []
        module = SimpleNamespace(rotate_checkpoints=lambda **kwargs: events.append(kwargs["output_dir"]))
        trainer = SimpleNamespace(control=Mock(should_save=True), state=Mock(global_step=5))
        trainer.args = Mock(save_total_limit=1)
        trainer.callback_handler = SimpleNamespace(on_save=lambda: events.append("on_save"))
        own = os.path.realpath(self.directory)

        with patch.dict(sys.modules, {"transformers.trainer": module}), Patches() as patches:
            Syncer(trainer, own, lambda: events.append("wait"), patches)
            module.rotate_checkpoints(output_dir="of another Trainer")
            module.rotate_checkpoints(output_dir=own)
            trainer.callback_handler.on_save()
            trainer.control.should_save = False
            module.rotate_checkpoints(output_dir=own)
        self.assertEqual(events, ["of another Trainer", "wait", own, "on_save", own])
