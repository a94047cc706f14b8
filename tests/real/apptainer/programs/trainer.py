"""A Trainer program that relies on ``--auto-resume``. It trains until it is stopped."""

import time

import torch
from event_log import record
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments


class Recorder(TrainerCallback):
    def on_train_begin(self, args, state, control, **kwargs):
        record("start", step=state.global_step)

    def on_step_end(self, args, state, control, **kwargs):
        record("step", step=state.global_step)
        time.sleep(0.2)


arguments = TrainingArguments("output", use_cpu=True, ddp_backend="gloo", max_steps=10_000, save_steps=10_000)
config = GPT2Config(vocab_size=8, n_positions=8, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
data = [{"input_ids": torch.arange(8), "labels": torch.arange(8)}] * 64
Trainer(GPT2LMHeadModel(config), arguments, train_dataset=data, callbacks=[Recorder()]).train()
