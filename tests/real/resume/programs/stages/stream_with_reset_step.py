"""A second phase on another stream keeps the optimizer of a finished one, and a callback resets the step."""

import stages_kit as kit
import torch
import transformers


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, seed):
        self.rows = kit.create_rows(seed=seed)

    def __iter__(self):
        return iter(self.rows)


class Reset(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **kwargs):
        state.global_step = 0


if not kit.is_done("first"):
    kit.train("first", kit.create_trainer("first", rows=Stream(1)))
kit.train("second", kit.create_trainer(rows=Stream(2), callbacks=[Reset()]), "first/checkpoint-8")
