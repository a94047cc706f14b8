"""Trains until it is stopped, prints when it took its first step, and raises in the step after a SIGUSR1.

usage: restart_train.py DDP|Trainer|Lightning [--time-imports]
"""

import importlib
import os
import signal
import sys
import time

STARTED, STARTED_CPU = time.monotonic(), time.process_time()
STEPS = 10_000
signals = []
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
        fields = ("STEP", os.environ["RANK"], os.getpid(), STARTED, time.monotonic())
        os.write(1, f"{' '.join(map(str, fields))}\n".encode())
        if any(import_secs):
            os.write(1, b"IMPORTS %f %f %f\n" % (*import_secs, time.process_time() - STARTED_CPU))
    time.sleep(0.02)
    if signals:
        raise RuntimeError("injected fault")


def train_ddp() -> None:
    import torch

    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
    optimizer = torch.optim.AdamW(model.parameters())
    for step in range(1, STEPS):
        optimizer.zero_grad()
        model(torch.randn(8, 64)).square().mean().backward()
        optimizer.step()
        end_step(step)


def train_trainer() -> None:
    import torch
    from transformers import AutoModelForCausalLM, GPT2Config, Trainer, TrainerCallback, TrainingArguments

    class Reporter(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            end_step(state.global_step)

    arguments = TrainingArguments("output", use_cpu=True, ddp_backend="gloo", max_steps=STEPS, save_strategy="no")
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
    trainer = lightning.Trainer(accelerator="cpu", devices=ranks, strategy="ddp", max_steps=STEPS)
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(STEPS, 64), batch_size=8))


if __name__ == "__main__":
    signal.signal(signal.SIGUSR1, lambda number, _: signals.append(number))
    if "--time-imports" in sys.argv:
        time_imports()
    {"DDP": train_ddp, "Trainer": train_trainer, "Lightning": train_lightning}[sys.argv[1]]()
