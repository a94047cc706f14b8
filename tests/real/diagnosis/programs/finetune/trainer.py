import time

import torch
from harness import STEP_SECS, apply_timeout, inject, uses
from transformers import Trainer, TrainerCallback

from finetune import utils
from finetune.data import Shards

EVALUATION_STEP = 25


class Schedule(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        apply_timeout(state.global_step)
        time.sleep(STEP_SECS)
        is_due = uses("one-shard") and state.global_step == EVALUATION_STEP
        if is_due or inject("own-clock", state.global_step):
            control.should_evaluate = True


class TaggingTrainer(Trainer):
    def get_eval_dataloader(self, eval_dataset=None):
        if not uses("one-shard"):
            return super().get_eval_dataloader(eval_dataset)
        inject("one-shard")
        return torch.utils.data.DataLoader(Shards([self.eval_dataset]), batch_size=8)

    def compute_loss(self, model, inputs, **kwargs):
        if inject("unpadded", self.state.global_step):
            inputs = {name: tensor.repeat(1, 2) for name, tensor in inputs.items()}
        if uses("unpadded"):
            self.seen = utils.concatenate(inputs["tokens"])
        return super().compute_loss(model, inputs, **kwargs)
