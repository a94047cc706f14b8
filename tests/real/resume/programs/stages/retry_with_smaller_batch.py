"""A stage that runs out of memory continues with half the batch and twice the accumulation. A longer one follows."""

import stages_kit as kit
import torch
import transformers

SMALL = {"per_device_train_batch_size": 1, "gradient_accumulation_steps": 2}


class LimitedTrainer(transformers.Trainer):
    def training_step(self, *args, **kwargs):
        if self.state.global_step >= 5 and self.args.per_device_train_batch_size > 1:
            raise torch.OutOfMemoryError
        return super().training_step(*args, **kwargs)


if not kit.is_done("first"):
    try:
        kit.train("first", kit.create_trainer(kind=LimitedTrainer), kit.find_last())
    except torch.OutOfMemoryError:
        kit.train("first", kit.create_trainer(kind=LimitedTrainer, **SMALL), kit.find_last())
kit.train("second", kit.create_trainer("longer", kind=LimitedTrainer, max_steps=12, **SMALL), kit.find_last())
