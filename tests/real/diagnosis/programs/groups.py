"""Tensor, pipeline and expert parallelism on Gloo. Each has two data-parallel replicas."""

import time

import torch
import torch.distributed as dist
from harness import FOREVER, RANK, STEP_SECS, STEPS, WORLD_SIZE, inject, run, uses
from torch.distributed.device_mesh import init_device_mesh


class Layer(torch.nn.Linear):
    step = 0

    def forward(self, hidden):
        if inject("stuck-forward", self.step):
            time.sleep(FOREVER)  # fault: stuck-forward
        return super().forward(hidden)


def build_tensor_step(layer, mesh):
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    model = torch.nn.Sequential(layer, torch.nn.Linear(8, 8))
    parallelize_module(model, mesh, {"0": ColwiseParallel(), "1": RowwiseParallel()})

    def run_step():
        if not inject("skipped-forward", layer.step):
            model(torch.randn(4, 8)).sum().backward()  # fault: skipped-forward

    return run_step


def build_pipeline_step(layer, mesh):
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    stage = PipelineStage(layer, mesh.get_local_rank(), mesh.size(), torch.device("cpu"), group=mesh.get_group())
    schedule = ScheduleGPipe(stage, n_microbatches=4, loss_fn=torch.nn.functional.mse_loss)
    inputs = [torch.randn(8, 8)] if stage.is_first else []

    def run_step():
        if not inject("skipped-batch", layer.step):
            schedule.step(*inputs, target=torch.zeros(8, 8) if stage.is_last else None)  # fault: skipped-batch

    return run_step


def build_expert_step(layer, mesh):
    from torch.distributed.nn.functional import all_to_all_single

    def exchange(tokens):
        return all_to_all_single(torch.empty_like(tokens), tokens, group=mesh.get_group())

    def run_step():
        tokens = exchange(torch.randn(4, 8, requires_grad=True))
        # An expert without tokens returns a new tensor, so its backward pass omits the first exchange.
        output = torch.zeros(4, 8, requires_grad=True) if inject("idle-expert", layer.step) else layer(tokens)
        exchange(output).sum().backward()  # fault: idle-expert

    return run_step


def create_pairs():
    """Create each pair only on its own members, which gives both pairs the same name."""
    pair = [0, 3] if RANK in (0, 3) else [1, 2]
    # The pairs can connect by chance, so try many times.
    for _ in range(30):
        dist.all_reduce(torch.ones(4), group=dist.new_group(pair))  # fault: own-pair
        dist.barrier()


def main():
    dist.init_process_group("gloo")
    dist.barrier()
    if inject("own-pair"):
        create_pairs()
    if uses("skipped-group") and not inject("skipped-group"):
        dist.new_group([2, 3])  # fault: skipped-group
    dist.barrier()
    mesh = init_device_mesh("cpu", (2, WORLD_SIZE // 2), mesh_dim_names=("data", "model"))
    layer = Layer(8, 8)
    build = build_tensor_step if uses("tensor") else build_pipeline_step if uses("pipeline") else build_expert_step
    run_step = build(layer, mesh["model"])
    for layer.step in range(STEPS):
        run_step()
        dist.all_reduce(torch.ones(1))
        dist.all_reduce(torch.ones(8), group=mesh.get_group("data"))
        time.sleep(STEP_SECS)
    dist.destroy_process_group()


if __name__ == "__main__":
    run(main)
