"""Runs an example without dropout, and reports each optimizer step.

PLAN is a JSON list of each round's action and step. At "pause", the last rank waits for SIGTERM, and the others
ignore it, so that they must learn of it from their peer. After "crash", rank 0 is killed while it writes a checkpoint.
"interrupt" is a pause that waits for SIGINT. So is "fill-disk", after which rank 0 cannot write a checkpoint.

usage: observed.py PLAN EXAMPLE [ARGUMENT...]
"""

import json
import os
import resource
import runpy
import signal
import sys
import time

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

RANK, WORLD_SIZE, ROUND = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "TORCHELASTIC_RESTART_COUNT"))
ACTION, ACTION_STEP = dict(enumerate(json.loads(sys.argv[1]))).get(ROUND, (None, None))


def report(**fields):
    os.write(1, f"\nREPORT {json.dumps({'rank': RANK, 'size': WORLD_SIZE, 'round': ROUND, **fields})}\n".encode())


def pause(stop_signal):
    is_last, signals = RANK == WORLD_SIZE - 1, []
    handler = signal.signal(stop_signal, (lambda *args: signals.append(args)) if is_last else signal.SIG_IGN)
    report(event="pause")
    if is_last:
        while not signals:
            time.sleep(0.02)
        handler(*signals[0])


def limit_file_size():
    resource.setrlimit(resource.RLIMIT_FSIZE, (2000, 2000))


def die_in_next_write():
    """Have the kernel kill this process partway through a file. As with SIGKILL, no cleanup runs."""
    signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    limit_file_size()


def observe_step(optimizer, args, kwargs):
    group = optimizer.param_groups[0]
    if not group["lr"]:
        return  # get_state_dict initializes the optimizer with an empty step.
    weight = group["params"][0]
    gradient = weight.grad.full_tensor() if hasattr(weight.grad, "full_tensor") else weight.grad
    step = int(optimizer.state[weight]["step"])
    report(event="step", step=step, gradient=gradient.norm().item())
    if step != ACTION_STEP:
        return
    if ACTION == "fill-disk" and RANK == 0:
        limit_file_size()
    if ACTION != "crash":
        pause(signal.SIGTERM if ACTION == "pause" else signal.SIGINT)
    elif RANK == 0:
        die_in_next_write()


def disable_dropout(parent, name, module):
    if isinstance(module, torch.nn.Dropout):
        module.p = 0


register_optimizer_step_post_hook(observe_step)
torch.nn.modules.module.register_module_module_registration_hook(disable_dropout)
del sys.argv[:2]
try:
    runpy.run_path(sys.argv[0], run_name="__main__")
except SystemExit as error:
    report(event="exit", status=error.code)
    raise
