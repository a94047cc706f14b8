"""Count to 100 on every rank, resuming from a checkpoint after a restart. Unlike ``train.py``, this needs no torch.

usage: flodl-tw launch --nproc-per-node 2 --max-restarts 1 examples/count.py --crash-at 30
"""

import argparse
import os
import time
from pathlib import Path

STEPS = 100
SAVE_EVERY = 25


def is_saved(directory: Path, step: int) -> bool:
    """Return whether every rank has saved its part of the checkpoint of ``step``."""
    ranks = range(int(os.environ["WORLD_SIZE"]))
    return all((directory / f"step-{step}-rank-{rank}").exists() for rank in ranks)


def save(directory: Path, step: int, rank: int) -> None:
    """Save this rank's part of a checkpoint, and wait for the other ranks, as a collective would."""
    directory.mkdir(parents=True, exist_ok=True)
    (directory / f"step-{step}-rank-{rank}").touch()
    while not is_saved(directory, step):
        time.sleep(0.01)


def count(args: argparse.Namespace) -> None:
    rank = int(os.environ["RANK"])
    restarts = int(os.environ["TORCHELASTIC_RESTART_COUNT"])
    time.sleep(1)  # Stands in for loading a model.
    done = 0
    while is_saved(args.checkpoint, done + SAVE_EVERY):
        done += SAVE_EVERY
    if rank == 0 and done:
        print(f"resuming after step {done}")

    for step in range(done + 1, STEPS + 1):
        if step == args.crash_at and rank == 1 and restarts == 0:
            raise RuntimeError("simulated bad batch")
        time.sleep(0.05)  # Stands in for a training step.
        if step % SAVE_EVERY == 0:
            save(args.checkpoint, step, rank)
            if rank == 0:
                print(f"step {step}: checkpoint saved")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--checkpoint", type=Path, default="checkpoints", help="a directory that all hosts share")
    parser.add_argument("--crash-at", type=int, metavar="STEP", help="raise an exception in rank 1")
    count(parser.parse_args())
