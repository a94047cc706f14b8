"""Runs examples/hf_trainer.py for goodput.py, with which it exchanges steps and faults through the working directory.

usage: goodput_train.py NODE STEP_SECS COLLECTIVE_TIMEOUT_SECS (0 for torch's default)
"""

import fcntl
import os
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from transformers import TrainerCallback

from examples.hf_trainer import create_trainer, find_checkpoint


def hold(step: int) -> None:
    """Wait for the benchmark's release, with collectives so that the job does not look hung."""
    while True:
        count = torch.tensor(int(Path(f"release-{step}").exists()))
        dist.all_reduce(count)
        if count:
            return
        time.sleep(0.1)


class Instrument(TrainerCallback):
    def __init__(self, node: str, step_secs: float, timeout: float) -> None:
        self.node, self.step_secs, self.timeout = node, step_secs, timeout
        self.rank = int(os.environ["RANK"])

    def on_train_begin(self, args, state, control, **kwargs) -> None:
        # The benchmark sees from this lock when a round's last rank has exited.
        fcntl.flock(os.open("running", os.O_CREAT | os.O_RDWR), fcntl.LOCK_SH)
        Path(f"rank-{self.rank}").write_text(self.node)
        # The short timeout starts after the barrier, so that a slow import cannot trigger it.
        dist.barrier()
        if self.timeout:
            for group in dist.distributed_c10d._world.pg_map:
                dist.set_timeout(timedelta(seconds=self.timeout), group)

    def on_step_begin(self, args, state, control, **kwargs) -> None:
        if Path(f"hold-{state.global_step}").exists():
            hold(state.global_step)
        self.started_at = time.monotonic()
        if self.rank == 0:
            with open("steps", "a") as file:
                print(state.global_step, os.getpid(), self.started_at, file=file)
        if (path := Path(f"fault-{self.rank}-{state.global_step}")).exists():
            kind = path.read_text()
            path.unlink()
            if kind == "crash":
                raise RuntimeError("injected crash")
            time.sleep(3600)

    def on_optimizer_step(self, args, state, control, **kwargs) -> None:
        """Stand in for GPU time, so that the step rate hardly depends on free CPU cores."""
        time.sleep(max(0.0, self.started_at + self.step_secs - time.monotonic()))


if __name__ == "__main__":
    directory = Path("checkpoints")
    trainer = create_trainer(directory, steps=1_000_000)
    trainer.add_callback(Instrument(sys.argv[1], *map(float, sys.argv[2:])))
    trainer.train(resume_from_checkpoint=find_checkpoint(directory))
