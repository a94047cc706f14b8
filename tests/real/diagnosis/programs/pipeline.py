"""A GPipe schedule from torch.distributed.pipelining, with one stage on each rank."""

import time

import torch
import torch.distributed as dist
from harness import FOREVER, RANK, STEP_SECS, STEPS, WORLD_SIZE, apply_timeout, inject, run
from torch.distributed.pipelining import PipelineStage, ScheduleGPipe


class Layer(torch.nn.Linear):
    step = 0

    def forward(self, hidden):
        if inject("stuck-forward", self.step):
            time.sleep(FOREVER)  # fault: stuck-forward
        if inject("bad-view", self.step):
            hidden = hidden.view(3, -1)  # fault: bad-view
        if inject("slow-stage"):
            time.sleep(STEP_SECS / 2)
        return super().forward(hidden).relu()


def main():
    dist.init_process_group("gloo")
    layer = Layer(8, 8)
    optimizer = torch.optim.SGD(layer.parameters(), 0.01)
    stage = PipelineStage(layer, RANK, WORLD_SIZE, torch.device("cpu"))
    schedule = ScheduleGPipe(stage, n_microbatches=4, loss_fn=torch.nn.functional.mse_loss)
    for step in range(STEPS):
        apply_timeout(step)
        layer.step = step
        inputs = [torch.randn(8, 8)] if stage.is_first else []
        schedule.step(*inputs, target=torch.zeros(8, 8) if stage.is_last else None)
        optimizer.step()
        optimizer.zero_grad()
        time.sleep(STEP_SECS)
    dist.destroy_process_group()


if __name__ == "__main__":
    run(main)
