"""Runs TRL's script with the faults of ``unaware.py``, and records its adapter at each load and save."""

import runpy

import transformers
import unaware


def record(event, state, model):
    trained = {name: each.detach() for name, each in model.named_parameters() if each.requires_grad}
    (dtype,) = {each.dtype for each in trained.values()}
    with open(event, "a") as file:
        print(state.global_step, dtype, unaware.hash_tensors(trained), file=file)


class Recorder(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, model, **kwargs):
        record("loaded", state, model)

    def on_save(self, args, state, control, model, **kwargs):
        record("saved", state, model)


def train(trainer, *args, original=transformers.Trainer.train, **kwargs):
    assert any(type(each).__name__ == "Params4bit" for each in trainer.model.parameters())
    trainer.add_callback(unaware.Observer(0))
    trainer.add_callback(Recorder())
    return original(trainer, *args, **kwargs)


transformers.Trainer.train = train
runpy.run_module("trl.scripts.sft", run_name="__main__", alter_sys=True)
