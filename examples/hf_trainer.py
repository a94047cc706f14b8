"""A tiny GPT-2 under Hugging Face's Trainer. It resumes after a crash, and loses no step to a planned stop.

usage: flodl-tw launch --nproc-per-node 2 --max-restarts 3 examples/hf_trainer.py [--checkpoint DIR] [--steps N]
"""

import argparse
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainerCallback, TrainingArguments, set_seed

GLOBAL_BATCH = 96  # If this changed with the world size, Trainer would resume at the wrong sample after scaling.
SAVE_EVERY = 20


class AgreedStop(TrainerCallback):
    """Saves and exits after the same step on all ranks if any is signaled, and marks complete checkpoints."""

    def on_train_begin(self, args, state, control, **kwargs) -> None:
        self.signals, self.should_stop = [], False
        self.group = dist.new_group(backend="gloo")  # Reading a flag from the GPU would synchronize its stream.
        for stop_signal in (signal.SIGTERM, signal.SIGINT):
            signal.signal(stop_signal, lambda number, frame: self.signals.append(number))

    def on_step_end(self, args, state, control, **kwargs) -> None:
        count = torch.tensor(len(self.signals))
        dist.all_reduce(count, group=self.group)
        if count:
            self.should_stop = control.should_save = True

    def on_save(self, args, state, control, **kwargs) -> None:
        dist.barrier(self.group)  # Every rank writes a part of the checkpoint.
        if state.is_world_process_zero:
            Path(args.output_dir, f"checkpoint-{state.global_step}", "complete").touch()
        if self.should_stop:
            dist.destroy_process_group()
            sys.exit(128 + signal.SIGTERM)  # Status 0 would mean that training has finished.


def get_step(checkpoint: str) -> int:
    return int(checkpoint.rpartition("-")[2])


def find_checkpoint(directory: Path) -> str | None:
    """Return the newest marked checkpoint. ``resume_from_checkpoint=True`` would also choose a half-written one."""
    paths = [str(marker.parent) for marker in directory.glob("checkpoint-*/complete")]
    return max(paths, key=get_step, default=None)


def create_trainer(directory: Path, steps: int) -> Trainer:
    has_gpu, world_size = torch.cuda.is_available(), int(os.environ["WORLD_SIZE"])
    if GLOBAL_BATCH % world_size:
        raise ValueError(f"{world_size} ranks cannot share a batch of {GLOBAL_BATCH} evenly; change GLOBAL_BATCH")
    arguments = TrainingArguments(
        str(directory),
        use_cpu=not has_gpu,
        ddp_backend="nccl" if has_gpu else "gloo",
        ddp_find_unused_parameters=False,
        per_device_train_batch_size=GLOBAL_BATCH // world_size,
        learning_rate=0.01,
        max_steps=steps,
        logging_steps=SAVE_EVERY,
        save_steps=SAVE_EVERY,
        save_total_limit=3,
        report_to="none",
    )
    set_seed(0)
    config = GPT2Config(vocab_size=32, n_positions=8, n_embd=16, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
    sequences = (torch.randint(32, (16 * GLOBAL_BATCH, 1)) + torch.arange(8)) % 32  # The model learns to count.
    data = [{"input_ids": tokens, "labels": tokens} for tokens in sequences]
    return Trainer(GPT2LMHeadModel(config), arguments, train_dataset=data, callbacks=[AgreedStop()])


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--checkpoint", type=Path, default="checkpoints/hf_trainer", help="a shared directory")
    parser.add_argument("--steps", type=int, default=200)
    options = parser.parse_args()
    trainer, checkpoint = create_trainer(options.checkpoint, options.steps), find_checkpoint(options.checkpoint)
    # From its final checkpoint, Trainer would take one more step.
    if checkpoint is None or get_step(checkpoint) < options.steps:
        trainer.train(resume_from_checkpoint=checkpoint)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
