"""The parts of the programs in ``stages``, and their entry point.

usage: stages_kit.py PROGRAM

A program trains each stage with ``train``, which appends its steps to ``steps``, and its result to ``result-NAME``.
The variable CRASH makes the job fail once: ``NAME:STEP`` after a step, ``NAME:trained`` when Trainer has returned, and
``NAME:done`` when the result has been written. JOB counts the jobs that have run in this directory before.
"""

import hashlib
import json
import os
import runpy
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import transformers

RANK = int(os.environ["RANK"])
WORLD_SIZE = int(os.environ["WORLD_SIZE"])
JOB = int(os.environ["JOB"])
SCORED = {"eval_strategy": "steps", "eval_steps": 2, "metric_for_best_model": "score", "greater_is_better": True}
"""The arguments with which ``scores`` steer a training."""
stages = []


def crash_at(place):
    if RANK == 0 and os.environ["CRASH"] == f"{stages[-1]}:{place}" and not Path("crashed").exists():
        Path("crashed").touch()
        signal.raise_signal(signal.SIGKILL)


class Observer(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        if RANK == 0:
            with open("steps", "a") as file:
                print(f"{stages[-1]}:{state.global_step}", file=file)
        crash_at(state.global_step)


def create_model(seed=0):
    """Return a model without dropout, because a resume may draw other random numbers."""
    transformers.set_seed(seed)
    no_dropout = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), 0)
    config = transformers.GPT2Config(vocab_size=32, n_positions=8, n_embd=8, n_layer=1, n_head=1, **no_dropout)
    return transformers.GPT2LMHeadModel(config)


def create_rows(count=40, seed=0):
    tokens = torch.randint(32, (count, 8), generator=torch.Generator().manual_seed(seed))
    return [{"input_ids": row, "labels": row} for row in tokens]


def create_trainer(output_dir="out", rows=None, model=None, callbacks=(), kind=None, scores=(0,), **arguments):
    """Return a Trainer for 8 steps of 2 rows on each rank. ``scores`` has the metric at each step."""
    defaults = {"use_cpu": True, "report_to": "none", "disable_tqdm": True, "per_device_train_batch_size": 2}
    defaults |= {"learning_rate": 0.01, "lr_scheduler_type": "constant", "max_steps": 8, "save_steps": 2}
    defaults |= {"ddp_backend": "gloo" if WORLD_SIZE > 1 else None}
    trainer = (kind or transformers.Trainer)(
        model or create_model(),
        transformers.TrainingArguments(output_dir, **defaults | arguments),
        train_dataset=create_rows() if rows is None else rows,
        eval_dataset=create_rows(4, 99),
        compute_metrics=lambda _: {"score": scores[min(trainer.state.global_step, len(scores) - 1)]},
        callbacks=[Observer(), *callbacks],
    )
    return trainer


def find_last(directory="out"):
    return transformers.trainer_utils.get_last_checkpoint(directory) if os.path.isdir(directory) else None


def load_model(path):
    return transformers.GPT2LMHeadModel.from_pretrained(path)


def compute_digest(model):
    return hashlib.sha1(b"".join(each.detach().float().numpy().tobytes() for each in model.parameters())).hexdigest()


def is_done(name):
    return Path(f"result-{name}").exists()


def wait_for_ranks():
    if dist.is_initialized():
        dist.barrier()


def train(name, trainer, checkpoint=None, describe=lambda: None):
    """Run a stage. ``describe`` returns any further JSON value that belongs to its result."""
    stages.append(name)
    trainer.train(resume_from_checkpoint=checkpoint)
    wait_for_ranks()
    crash_at("trained")
    if RANK == 0:
        result = [trainer.state.global_step, compute_digest(trainer.model), describe()]
        Path(f"result-{name}").write_text(json.dumps(result))
    crash_at("done")
    wait_for_ranks()
    stages.pop()


def main(get_time=os.path.getmtime):
    # Trainer sorts its checkpoints by time only if their times differ by a second, as they do in any real job.
    os.path.getmtime = lambda path: get_time(path) * 1e6
    sys.modules["stages_kit"] = sys.modules["__main__"]
    runpy.run_path(sys.argv[1])
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
