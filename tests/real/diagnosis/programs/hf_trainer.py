"""A tiny GPT-2 under Hugging Face's Trainer."""

import time

import torch
from harness import FOREVER, STEP_SECS, STEPS, WORLD_SIZE, apply_timeout, inject, run, uses
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments

VOCABULARY = 32


class Documents(torch.utils.data.Dataset):
    def __init__(self, size):
        self.size = size
        self.reads = 0

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        step = self.reads
        self.reads += 1
        tokens = torch.randint(VOCABULARY, (8,))
        if inject("stuck-read", step):
            time.sleep(FOREVER)  # fault: stuck-read
        if inject("bad-text", step):
            b"caf\xe9 au lait".decode()  # fault: bad-text
        if inject("bad-token", step):
            tokens[0] = VOCABULARY
        return {"input_ids": tokens, "labels": tokens}


class Reporter(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        apply_timeout(state.global_step)
        if inject("evaluate", state.global_step):
            control.should_evaluate = control.should_save = True
        time.sleep(STEP_SECS)


def main():
    config = GPT2Config(vocab_size=VOCABULARY, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
    arguments = TrainingArguments(
        "output",
        use_cpu=True,
        ddp_backend="gloo",
        max_steps=STEPS,
        per_device_train_batch_size=1,
        dataloader_num_workers=int(uses("workers")),
        report_to="none",
    )
    trainer = Trainer(
        GPT2LMHeadModel(config),
        arguments,
        train_dataset=Documents(STEPS * WORLD_SIZE),
        eval_dataset=Documents(32),
        callbacks=[Reporter()],
    )
    trainer.train()  # fault: bad-token
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    run(main)
