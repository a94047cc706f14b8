"""A script that resumes only with a flag, which fails without a checkpoint. It crashes in step 7 of round 0."""

import argparse
import os
from pathlib import Path

import torch
import torch.distributed as dist

parser = argparse.ArgumentParser()
parser.add_argument("--init_from")
parser.add_argument("--out_dir", type=Path)
arguments = parser.parse_args()
arguments.out_dir.mkdir(exist_ok=True)
path = arguments.out_dir / "ckpt.pt"
dist.init_process_group("gloo")
for step in range(torch.load(path) if arguments.init_from == "resume" else 0, 12):
    dist.barrier()
    if dist.get_rank() == 0:
        print(f"step {step}")
        if step == 7 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
            raise RuntimeError("injected fault")
        if step % 3 == 2:
            torch.save(step + 1, path)
dist.destroy_process_group()
