import time

import torch
from harness import STEP_SECS, STEPS, apply_timeout
from torch import nn


class Runner:
    def __init__(self, hooks):
        self.hooks = hooks
        self.model = nn.parallel.DistributedDataParallel(nn.Sequential(nn.Linear(8, 4), nn.BatchNorm1d(4)))
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        self.step = 0

    def notify(self, event):
        for hook in self.hooks:
            if hasattr(hook, event):
                getattr(hook, event)(self)

    def train(self):
        self.notify("before_run")
        while self.step < STEPS:
            apply_timeout(self.step)
            self.run_step()
            self.notify("after_step")
            self.step += 1
        self.notify("after_run")

    def run_step(self):
        self.optimizer.zero_grad()
        self.model(torch.randn(4, 8)).abs().mean().backward()
        self.optimizer.step()
        time.sleep(STEP_SECS)
