"""Runs TRL's script with the GPU stand-in and the faults of ``unaware.py``. It needs two ranks and ZeRO-3."""

import runpy
import sys
from pathlib import Path

import transformers
import unaware


def train(trainer, *args, original=transformers.Trainer.train, **kwargs):
    assert trainer.args.world_size == 2
    assert trainer.is_deepspeed_enabled
    assert trainer.accelerator.state.deepspeed_plugin.zero_stage == 3
    trainer.add_callback(unaware.Observer(0))
    return original(trainer, *args, **kwargs)


Path("was-preloaded").write_text(str("trl" in sys.modules))
unaware.pretend_to_have_gpus()
transformers.Trainer.train = train
runpy.run_module("trl.scripts.sft", run_name="__main__", alter_sys=True)
