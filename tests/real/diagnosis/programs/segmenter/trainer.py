import time

import torch
import torch.distributed as dist
from harness import RANK, STEP_SECS, STEPS, apply_timeout, inject, uses

from segmenter import utils
from segmenter.losses import compute_losses, parse_losses

EXPERT_RANKS = [1, 2]


class Trainer:
    """Makes the collective calls of a training loop. It has no model, because the simulated device computes nothing."""

    def __init__(self):
        self.gradients = torch.zeros(64, device=utils.DEVICE)
        self.count = torch.zeros(1, device=utils.DEVICE)
        self.experts = dist.new_group(EXPERT_RANKS) if uses("idle-expert") else None

    def resume(self):
        if inject("no-checkpoint"):
            torch.load("last.pt")

    def fit(self):
        self.train_epoch()
        self.validate()

    def train_epoch(self):
        for step in range(STEPS):
            apply_timeout(step)
            if inject("short-shard", step):
                break
            self.train_step(step)
            time.sleep(STEP_SECS)

    def train_step(self, step):
        has_experts = uses("idle-expert") and RANK in EXPERT_RANKS
        if has_experts and not inject("idle-expert", step):
            utils.reduce_sum(self.count, self.experts)
        self.totals = parse_losses(compute_losses(step))
        dist.all_reduce(self.gradients)

    def validate(self):
        return utils.share(self.count)
