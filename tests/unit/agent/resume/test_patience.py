"""The count of early stopping in a checkpoint, and whether it has ended the training."""

from types import SimpleNamespace
from unittest import TestCase

from flodl_tw.agent.rank_site.flodl_resume.decisions.patience import COUNTER, Patience
from flodl_tw.agent.rank_site.flodl_resume.stamps import read_stamp
from tests.unit.agent.resume.cases import create_stamp


class Stopper:
    pass


def resume(*, is_stopping=True, eval_steps=5, strategy="steps", other=None, **stamp):
    """Return whether a checkpoint at step 5, whose patience of 2 is used up, has ended its training, and its count."""
    callbacks = {
        "Stopper": {"args": {"early_stopping_patience": 2}, "attributes": {COUNTER: 2}},
        "TrainerControl": {"args": {"should_training_stop": is_stopping}},
        "Other": other,
    }
    history = [{"step": 5, "eval_loss": 1}]
    saved = SimpleNamespace(
        global_step=5, max_steps=9, eval_steps=eval_steps, log_history=history, stateful_callbacks=callbacks
    )
    args = SimpleNamespace(eval_strategy=strategy, eval_on_start=False, max_steps=9, process_index=1, disable_tqdm=True)
    patience = Patience(args, saved, read_stamp({"global_step": 5, "stateful_callbacks": create_stamp(**stamp)}))

    stopper = Stopper()
    patience.restore(SimpleNamespace(args=args, callback_handler=SimpleNamespace(callbacks=[stopper])))
    return patience.has_ended_training, getattr(stopper, COUNTER)


class PatienceTests(TestCase):
    def test_only_a_stop_that_the_evaluation_has_caused_ends_the_training(self):
        self.assertEqual(resume(is_stopped_by_evaluation=True), (True, 2))
        self.assertEqual(resume(), (False, 2))
        self.assertEqual(resume(is_stopping=False, is_stopped_by_evaluation=True), (False, 2))

    def test_evaluation_that_only_a_stop_has_caused_does_not_count(self):
        self.assertEqual(resume(eval_steps=4), (False, 1))
        self.assertEqual(resume(strategy="epoch"), (False, 1))
        self.assertEqual(resume(strategy="epoch", ends_pass=True), (False, 2))
        self.assertEqual(resume(eval_steps=4, is_stopping=False), (False, 2))

    def test_other_callbacks_may_save_anything(self):
        for other in ("text", [1], {"args": []}, {"attributes": {COUNTER: "1"}}):
            self.assertEqual(resume(other=other), (False, 2), other)
