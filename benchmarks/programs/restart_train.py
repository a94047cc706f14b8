"""Trains until it is stopped, prints when it took its first step, and raises in the step after a SIGUSR1.

On a GPU, DDP also loads a checkpoint, and prints when each phase of its start ended.

usage: restart_train.py DDP|Trainer|Lightning [--time-imports]
"""

import importlib
import os
import signal
import sys
import time
from typing import TYPE_CHECKING

from rank_device import BACKEND, DEVICE, IS_CUDA, select_gpu, share_gpu, wait_for_gpu

if TYPE_CHECKING:
    import torch

STARTED, STARTED_CPU = time.monotonic(), time.process_time()
STEPS = 10_000
CHECKPOINT = "checkpoint.pt"
WIDTH = 1024
LAYERS = 8
"""With AdamW's state, the checkpoint has 96 MiB."""
signals = []
phase_ends: list[float] = []
import_secs = [0.0, 0.0]
"""Wall and CPU time."""


def time_imports() -> None:
    """Add the time of every outermost import of a new module to ``import_secs``."""
    original = importlib._bootstrap._find_and_load

    def find_and_load(*args):
        importlib._bootstrap._find_and_load = original
        wall, cpu = time.monotonic(), time.process_time()
        try:
            return original(*args)
        finally:
            import_secs[0] += time.monotonic() - wall
            import_secs[1] += time.process_time() - cpu
            importlib._bootstrap._find_and_load = find_and_load

    importlib._bootstrap._find_and_load = find_and_load


def end_step(step: int) -> None:
    if step == 1:
        wait_for_gpu()
        fields = ("STEP", os.environ["RANK"], os.getpid(), STARTED, *phase_ends, time.monotonic())
        os.write(1, f"{' '.join(map(str, fields))}\n".encode())
        if any(import_secs):
            os.write(1, b"IMPORTS %f %f %f\n" % (*import_secs, time.process_time() - STARTED_CPU))
    time.sleep(0.02)
    if signals:
        raise RuntimeError("injected fault")


def take_step(model: "torch.nn.Module", optimizer: "torch.optim.Optimizer", width: int) -> None:
    import torch

    optimizer.zero_grad()
    model(torch.randn(8, width, device=DEVICE)).square().mean().backward()
    optimizer.step()


def train_ddp() -> None:
    import torch

    torch.distributed.init_process_group(BACKEND)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(1, STEPS):
        take_step(model, optimizer, 64)
        end_step(step)


def end_phase() -> None:
    wait_for_gpu()
    phase_ends.append(time.monotonic())


def train_ddp_in_phases() -> None:
    import torch

    # DDP and the optimizer would import this during the load.
    import torch._dynamo

    phase_ends.append(time.monotonic())

    select_gpu()
    token = torch.zeros(1, device=DEVICE)
    end_phase()

    torch.distributed.init_process_group(BACKEND)
    # NCCL connects the ranks in their first collective.
    torch.distributed.all_reduce(token)
    end_phase()

    layers = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, device=DEVICE) for _ in range(LAYERS)))
    optimizer = torch.optim.AdamW(layers.parameters())
    is_restart = os.environ["TORCHELASTIC_RESTART_COUNT"] != "0"
    if is_restart:
        state = torch.load(CHECKPOINT, map_location="cpu")
        layers.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    model = torch.nn.parallel.DistributedDataParallel(layers)
    end_phase()

    for step in range(1, STEPS):
        take_step(model, optimizer, WIDTH)
        if step == 1 and not is_restart and os.environ["RANK"] == "0":
            torch.save({"model": layers.state_dict(), "optimizer": optimizer.state_dict()}, CHECKPOINT)
        end_step(step)


def train_trainer() -> None:
    import torch
    from transformers import AutoModelForCausalLM, GPT2Config, Trainer, TrainerCallback, TrainingArguments

    class Reporter(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            end_step(state.global_step)

    arguments = TrainingArguments(
        "output", use_cpu=not IS_CUDA, ddp_backend=BACKEND, max_steps=STEPS, save_strategy="no"
    )
    config = GPT2Config(vocab_size=32, n_embd=8, n_layer=1, n_head=1, bos_token_id=0, eos_token_id=0)
    data = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(32, (256, 8))]
    Trainer(AutoModelForCausalLM.from_config(config), arguments, train_dataset=data, callbacks=[Reporter()]).train()


def train_lightning() -> None:
    import lightning
    import torch

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(64, 64)

        def training_step(self, batch):
            return self.layer(batch).square().mean()

        def on_train_batch_end(self, *_):
            end_step(self.global_step)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    ranks = int(os.environ["WORLD_SIZE"])
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    hosts = ranks // devices
    trainer = lightning.Trainer(accelerator=DEVICE, devices=devices, num_nodes=hosts, strategy="ddp", max_steps=STEPS)
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(STEPS, 64), batch_size=8))


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, lambda number, _: signals.append(number))
    if "--time-imports" in sys.argv:
        time_imports()
    share_gpu()
    ddp = train_ddp_in_phases if IS_CUDA else train_ddp
    {"DDP": ddp, "Trainer": train_trainer, "Lightning": train_lightning}[sys.argv[1]]()
