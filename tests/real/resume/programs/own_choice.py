"""A Trainer script that passes its last checkpoint, as Hugging Face's examples do. It runs on every tested release.

It has the files and the faults of ``unaware.py``. These keys of CASE are all optional:

    arguments   overrides of TrainingArguments
    trainings   further overrides, for each of several trainings
    checkpoint  the argument of ``train``, in place of the last checkpoint
    rows        the size of the dataset
    scores      the metric at each step
    patience    that of an EarlyStoppingCallback
    stop_step   the step after which a callback saves and stops, once
    features    the names of the optional behaviours below
"""

import copy
import os
import pickle
import shutil
import sys
from pathlib import Path

import numpy
import torch
import torch.distributed as dist
import transformers
from torch.utils.data import DataLoader, IterableDataset, Sampler

sys.path.append(os.path.dirname(__file__))
import unaware
from unaware import CASE, FEATURES, RANK

WORLD_SIZE = int(os.environ["WORLD_SIZE"])


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        order = torch.randperm(len(self.rows), generator=torch.Generator().manual_seed(self.epoch))
        return (self.rows[index] for index in order)


class RepeatSampler(Sampler):
    """Like that of GRPO in TRL 0.24, it has a generator of its own and no epoch."""

    def __init__(self, count):
        self.count = count
        self.generator = torch.Generator().manual_seed(1)

    def __len__(self):
        return self.count

    def __iter__(self):
        yield from torch.randperm(self.count, generator=self.generator).tolist()


class EpochBatchSampler(torch.utils.data.BatchSampler):
    """Like those of sentence-transformers, it shuffles by the epoch that it is told."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        order = torch.randperm(len(self.sampler), generator=torch.Generator().manual_seed(self.epoch))
        yield from order.view(-1, self.batch_size).tolist()


class SoftmaxLoss(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.classifier = torch.nn.Linear(2, 2)


class MinimumSteps(transformers.EarlyStoppingCallback):
    def on_evaluate(self, args, state, control, **kwargs):
        super().on_evaluate(args, state, control, **kwargs)
        control.should_training_stop &= state.global_step >= 12


class Steering(transformers.TrainerCallback):
    """The callbacks with which programs change Trainer's flow."""

    def on_train_begin(self, args, state, control, **kwargs):
        if "resets-step" in FEATURES:
            state.global_step = 0

    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == CASE.get("stop_step") and not Path("stopped").exists():
            control.should_save = control.should_training_stop = True
            Path("stopping").touch()

    def on_epoch_end(self, args, state, control, **kwargs):
        if "evaluates-even-epochs" in FEATURES and state.epoch % 2:
            control.should_evaluate = False

    def on_evaluate(self, args, state, control, **kwargs):
        if "stops-on-rank-0" in FEATURES:
            decision = [control.should_training_stop]
            dist.broadcast_object_list(decision)
            (control.should_training_stop,) = decision

    def on_save(self, args, state, control, **kwargs):
        if "rewrites-state" in FEATURES:
            state.save_to_json(f"{args.output_dir}/checkpoint-{state.global_step}/trainer_state.json")
        if "exits-after-save" in FEATURES and Path("stopping").exists():
            exit_for_requeue()


def exit_for_requeue():
    os.rename("stopping", "stopped")
    sys.exit(143)


class Trainer(transformers.Trainer):
    if "loss-weights" in FEATURES:
        __module__ = "sentence_transformers.trainer"

    if "seeks" in FEATURES:

        def get_resumed_dataloader(self, dataloader, num_batches):
            return super().get_resumed_dataloader(dataloader, num_batches % 5)

    def _get_train_sampler(self, *args):
        if "repeat-sampler" in FEATURES:
            return RepeatSampler(len(self.train_dataset))
        return super()._get_train_sampler(*args)

    def get_train_dataloader(self):
        rows = self.train_dataset
        if "batch-sampler" in FEATURES:
            sampler = EpochBatchSampler(range(len(rows)), 2, drop_last=False)
            return self.accelerator.prepare(DataLoader(rows, batch_sampler=sampler))
        if "plain-loader" in FEATURES:
            return DataLoader(rows, batch_size=2)
        if "own-loader" in FEATURES:
            return self.accelerator.prepare(DataLoader(rows, batch_size=4 // WORLD_SIZE))
        return super().get_train_dataloader()

    def compute_loss(self, model, inputs, *args, **kwargs):
        if model.training:
            with open("rows", "a") as file:
                file.write("".join(f"{self.state.global_step} {row[0]}\n" for row in inputs["input_ids"].tolist()))
        return super().compute_loss(model, inputs, *args, **kwargs)


class SideWeights(transformers.TrainerCallback):
    """Changes weights that Trainer does not save, and may save and load them itself."""

    def __init__(self, module):
        self.module = module

    def on_train_begin(self, args, state, control, **kwargs):
        if "restores-side-weights" in FEATURES and state.global_step:
            self.module.load_state_dict(torch.load(f"out/checkpoint-{state.global_step}/side-{RANK}.pt"))

    def on_step_end(self, args, state, control, **kwargs):
        for parameter in self.module.parameters():
            parameter.data += 1 + RANK

    def on_save(self, args, state, control, **kwargs):
        torch.save(self.module.state_dict(), f"out/checkpoint-{state.global_step}/side-{RANK}.pt")


class Copier(transformers.TrainerCallback):
    """Pickles the Trainer's attributes that wrap its methods, as a DataLoader does if its collator is a method."""

    def __init__(self, trainer):
        self.trainer = trainer

    def on_save(self, args, state, control, **kwargs):
        for owner in (self.trainer, self.trainer.callback_handler):
            for name in (name for name in vars(owner) if callable(getattr(type(owner), name, None))):
                reduced = getattr(owner, name).__reduce__()
                assert b"flodl" not in pickle.dumps(reduced[0]), name
                assert reduced[0](*reduced[1]) is not getattr(owner, name), name


def spread_times(get_time=os.path.getmtime):
    """Trainer sorts its checkpoints by time only if their times differ by a second, as they do in any real job."""
    os.path.getmtime = lambda path: 0 if "bucket" in FEATURES else get_time(path) * 1e6


def trace_disk(sync=os.fsync, remove=shutil.rmtree):
    def record(*words):
        with open("disk", "a") as file:
            file.write(" ".join(map(str, words)) + "\n")

    def trace_sync(descriptor):
        sync(descriptor)
        record("sync", RANK, os.path.relpath(os.readlink(f"/proc/self/fd/{descriptor}")))

    def trace_removal(path, **kwargs):
        record("remove", RANK, os.path.relpath(path))
        remove(path, **kwargs)

    os.fsync = trace_sync
    shutil.rmtree = trace_removal


def create_arguments(overrides):
    values = {"use_cpu": True, "report_to": "none", "disable_tqdm": True, "per_device_train_batch_size": 2}
    values |= {
        "ddp_backend": "gloo" if WORLD_SIZE > 1 else None,
        "learning_rate": 0.01,
        "lr_scheduler_type": "constant",
    }
    values |= {"max_steps": 14, "save_steps": 3, "save_total_limit": 2, **CASE.get("arguments", {}), **overrides}
    if "grouped" in FEATURES:
        has_strategy = hasattr(transformers.TrainingArguments, "train_sampling_strategy")
        values |= {"train_sampling_strategy": "group_by_length"} if has_strategy else {"group_by_length": True}
    if "keeps-batch" in FEATURES:
        values["gradient_accumulation_steps"] = 2 // WORLD_SIZE
    return transformers.TrainingArguments(**{"output_dir": "out", **values})


def create_trainer(index, overrides):
    arguments = create_arguments(overrides)
    transformers.set_seed(0)
    model = unaware.MODELS[CASE["model"]]() if "model" in CASE else unaware.create_gpt2(64)
    # A row's first token is its number.
    tokens = torch.randint(32, (CASE.get("rows", 10 * WORLD_SIZE), 8))
    tokens[:, 0] = torch.arange(len(tokens))
    rows = [{"input_ids": row, "labels": row} for row in tokens]

    def compute_metrics(prediction):
        scores = CASE.get("scores", [0])
        return {"score": scores[min(trainer.state.global_step, len(scores) - 1)]}

    data = Stream(rows) if "stream" in FEATURES else rows
    trainer = Trainer(model, arguments, train_dataset=data, eval_dataset=rows[:2], compute_metrics=compute_metrics)
    trainer.add_callback(unaware.Observer(index))
    if "patience" in CASE and not (RANK and "stops-on-rank-0" in FEATURES):
        kind = MinimumSteps if "minimum-steps" in FEATURES else transformers.EarlyStoppingCallback
        trainer.add_callback(kind(CASE["patience"]))
    trainer.add_callback(Steering())
    if "synced-reference" in FEATURES:
        trainer.ref_model = copy.deepcopy(model)
        arguments.sync_ref_model = True
        trainer.add_callback(SideWeights(trainer.ref_model))
    if "loss-weights" in FEATURES:
        trainer.loss = SoftmaxLoss()
        trainer.add_callback(SideWeights(trainer.loss))
    if "unusual-values" in FEATURES:
        arguments.gradient_accumulation_steps = numpy.int64(1)
        model.peft_config = None
    if "no-model" in FEATURES:
        trainer.model = None
        trainer.model_init = lambda: model
    if "copies" in FEATURES:
        trainer.add_callback(Copier(trainer))
    return trainer


def choose_checkpoint():
    if "checkpoint" in CASE:
        return CASE["checkpoint"]
    return transformers.trainer_utils.get_last_checkpoint("out") if os.path.isdir("out") else None


def train(trainer):
    if "discards-after-error" in FEATURES:
        while True:
            try:
                return trainer.train(choose_checkpoint())
            except Exception:
                shutil.rmtree(choose_checkpoint())
    if "starts-over-after-error" in FEATURES:
        try:
            return trainer.train(choose_checkpoint())
        except:  # noqa: E722
            return trainer.train()
    return trainer.train(choose_checkpoint())


def main():
    spread_times()
    if any(event.endswith((".pt", ".pth")) for event, *_ in CASE.get("faults", ())):
        torch.save = unaware.save
    if "traces-disk" in FEATURES:
        trace_disk()
    Path(f"wrapped-{RANK}").write_text(str(hasattr(transformers.Trainer.train, "flodl_tw_resumes")))

    for index, overrides in enumerate(CASE.get("trainings", [{}])):
        if "skips-finished" in FEATURES and Path(f"model-{index}").exists():
            continue
        trainer = create_trainer(index, overrides)
        train(trainer)
        if Path("stopping").exists():
            exit_for_requeue()
        unaware.inject("trained", index)
        if RANK == 0:
            Path(f"model-{index}").write_text(unaware.compute_digest(trainer))
    if dist.is_initialized():
        dist.barrier()
        dist.destroy_process_group()


main()
