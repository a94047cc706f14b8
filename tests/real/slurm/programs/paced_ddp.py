"""Runs examples/ddp.py, recording each step. Until ./finish exists, it is slow enough for a test to interrupt."""

import os
import time

import ddp
from event_log import record
from torch.optim.optimizer import register_optimizer_step_post_hook


def record_step(optimizer, args, kwargs):
    step = int(next(iter(optimizer.state.values()))["step"])
    record("step", step=step)
    if step > ddp.SAVE_EVERY and not os.path.exists("finish"):
        time.sleep(0.5)


# Leave enough steps for a slow machine.
ddp.EPOCHS = 16
register_optimizer_step_post_hook(record_step)
ddp.main()
record("done")
