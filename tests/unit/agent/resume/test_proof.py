"""Which checkpoints belong to the training that is under way, and to this job."""

from types import SimpleNamespace
from unittest import TestCase

from flodl_tw.agent.rank_site.flodl_resume.job import Job
from flodl_tw.agent.rank_site.flodl_resume.proof import Proof, prove
from flodl_tw.agent.rank_site.flodl_resume.settings import CALLBACKS, GLOBAL_BATCH, LIST_CHECKSUM, RANKS
from flodl_tw.agent.rank_site.flodl_resume.stamps import read_stamp
from tests.unit.agent.resume.cases import create_stamp

SETTINGS = {"learning_rate": 0.1, CALLBACKS: "Stop", LIST_CHECKSUM: 1, GLOBAL_BATCH: 8, RANKS: 2}
RESTART = Job("job", round=1)


def examine(
    job=RESTART,
    index=0,
    directory="out",
    max_steps=20,
    saved_steps=20,
    batch=8,
    changes=None,
    is_stopping=True,
    **stamp,
):
    """Return the proof about ``out/checkpoint-5``. ``changes`` are those of the current training's settings."""
    trainer = SimpleNamespace(_train_batch_size=batch, accelerator=None, state=SimpleNamespace(max_steps=max_steps))
    trainer.args = SimpleNamespace(
        output_dir=directory, max_steps=max_steps, gradient_accumulation_steps=1, world_size=1
    )
    stamper = SimpleNamespace(
        trainer=trainer, call=SimpleNamespace(job=job), training_index=index, settings=SETTINGS | (changes or {})
    )
    state = {"global_step": 5, "max_steps": saved_steps}
    state["stateful_callbacks"] = create_stamp(**{"settings": SETTINGS} | stamp)
    state["stateful_callbacks"]["TrainerControl"] = {"args": {"should_training_stop": is_stopping}}
    return prove(stamper, "out/checkpoint-5", SimpleNamespace(**state), read_stamp(state))


class ProofTests(TestCase):
    def test_restart_of_the_same_training(self):
        self.assertIs(examine(), Proof.BOTH)
        self.assertIs(examine(directory="./out/"), Proof.BOTH)

    def test_another_job_may_continue_the_training(self):
        self.assertIs(examine(Job("other")), Proof.SAME_TRAINING)

    def test_checkpoint_without_a_stamp_or_in_another_directory_proves_nothing(self):
        self.assertIs(examine(format=2), Proof.NONE)
        self.assertIs(examine(directory="other"), Proof.NONE)

    def test_position_is_not_enough(self):
        for changes in ({"learning_rate": 0.2}, {CALLBACKS: "empty"}, {LIST_CHECKSUM: 2}, {GLOBAL_BATCH: 4}):
            self.assertIs(examine(changes=changes), Proof.THIS_JOB, changes)

    def test_restart_may_skip_a_stage_but_not_return_to_one(self):
        self.assertIs(examine(index=0, training_index=1), Proof.BOTH)
        self.assertIs(examine(index=1, training_index=0), Proof.NONE)

    def test_only_the_same_position_without_a_stop_shows_an_interruption(self):
        self.assertIs(examine(is_stopping=False), Proof.BOTH | Proof.INTERRUPTED)
        self.assertIs(examine(is_stopping=False, training_index=1), Proof.BOTH)

    def test_another_number_of_ranks_may_change_the_global_batch(self):
        self.assertIs(examine(batch=4, changes={GLOBAL_BATCH: 4, RANKS: 1}), Proof.BOTH)

    def test_what_a_stamp_lacks_counts_as_equal_except_the_length(self):
        self.assertIs(examine(settings=None, changes={CALLBACKS: "empty"}), Proof.BOTH)
        self.assertIs(examine(settings=None, max_steps=30), Proof.THIS_JOB)

    def test_longer_training_after_a_finished_one_is_not_even_refused(self):
        self.assertIs(examine(saved_steps=5), Proof.NONE)
        self.assertIs(examine(max_steps=30, is_stopped_by_evaluation=True), Proof.NONE)
