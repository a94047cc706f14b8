"""Lets a test observe and pause a tool without editing it, through files in the working directory.

Rank 0 appends each step to ``steps``. After step N, every rank writes its PID to ``held-RANK`` and waits while
``hold-N`` exists, or until it is signaled. While ``slow`` exists, the optimizer's file is never completed.
"""

import atexit
import os
import signal
import time
from pathlib import Path

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

RANK = os.environ.get("RANK", "0")


def observe(optimizer, args, kwargs):
    if not isinstance(optimizer, torch.optim.AdamW):
        return  # Accelerate's wrapper calls the hooks too.
    step = max(int(state["step"]) for state in optimizer.state.values())
    if RANK == "0":
        with open("steps", "a") as file:
            print(step, file=file)
    hold = Path(f"hold-{step}")
    if hold.exists():
        Path(f"held-{RANK}").write_text(str(os.getpid()))
    while hold.exists() and not getattr(signal.getsignal(signal.SIGTERM), "received", 0):
        time.sleep(0.002)


def save(value, path, *args, original=torch.save, **kwargs):
    original(value, path, *args, **kwargs)
    if str(path).endswith("optimizer.pt") and os.path.exists("slow"):
        os.truncate(path, 100)
        time.sleep(600)


register_optimizer_step_post_hook(observe)
torch.save = save
# Older versions of Trainer ask torch.load for this location on CPUs.
torch.serialization.register_package(1, lambda _: None, lambda storage, place: storage if place == "cpu:0" else None)
# ms-swift decorates functions that it needs only on GPUs with this, which torch has removed.
vars(torch.jit).setdefault("script", lambda function: function)
# A Gloo thread that is still releasing tensors when the interpreter finalizes aborts the process.
atexit.register(time.sleep, 0.2)
