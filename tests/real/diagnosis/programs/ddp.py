"""A regression model under DistributedDataParallel, with a DataLoader, metrics and checkpoints."""

import ctypes
import json
import logging
import os
import queue
import signal
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist
from harness import FOREVER, RANK, STEP_SECS, STEPS, apply_timeout, inject, run, uses


class Samples(torch.utils.data.Dataset):
    def __len__(self):
        return STEPS

    def __getitem__(self, index):
        if inject("corrupt-sample", index):
            raise ValueError(f"corrupt sample {index}")  # fault: corrupt-sample
        if inject("stuck-read", index):
            time.sleep(FOREVER)  # fault: stuck-read
        return torch.randn(9 if inject("bad-shape", index) else 8)


def read_schedule():
    try:
        return json.loads("{truncated")  # fault: chained
    except ValueError as error:
        raise RuntimeError("could not update the schedule") from error


def write_checkpoint(state, step):
    if inject("stuck-save", step):
        time.sleep(FOREVER)  # fault: stuck-save
    if inject("slow-save", step):
        time.sleep(2.5)
    torch.save(state, f"model-{RANK}.pt")


def call_extension(step):
    if inject("segfault", step):
        ctypes.string_at(8)  # fault: segfault
    if inject("gil-deadlock", step):
        ctypes.PyDLL(None).sleep(FOREVER)  # fault: gil-deadlock
    if inject("killed", step):
        os.kill(os.getpid(), signal.SIGKILL)
    if inject("stopped", step):
        os.kill(os.getpid(), signal.SIGSTOP)


def log_metrics(loss, step):
    if inject("diverged", step):
        raise FloatingPointError(f"loss diverged at step {step}")  # fault: diverged
    if inject("caught-error", step):
        try:
            Path("missing/metrics").write_text(str(loss))
        except OSError:
            logging.exception("could not write metrics")
    if inject("thread-error", step):
        threading.Thread(target=Path("missing/metrics").read_text).start()


def train():
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 1))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step, batch in enumerate(torch.utils.data.DataLoader(Samples(), num_workers=int(uses("workers")))):
        apply_timeout(step)
        loss = model(batch).square().mean()  # fault: bad-shape
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        call_extension(step)
        log_metrics(loss.item(), step)
        if inject("chained", step):
            read_schedule()
        if step % 5 == 0:
            writer = threading.Thread(target=write_checkpoint, args=(model.state_dict(), step))
            writer.start()
            writer.join()
        time.sleep(STEP_SECS * (4 if inject("straggler") else 1))


def main():
    dist.init_process_group("gloo")
    if uses("prefetcher"):
        threading.Thread(target=queue.Queue().get, kwargs={"timeout": FOREVER}).start()
        try:
            train()
        finally:
            dist.destroy_process_group()
    else:
        train()
        dist.destroy_process_group()
    if inject("final-upload"):
        time.sleep(8)


if __name__ == "__main__":
    run(main)
