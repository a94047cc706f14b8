"""Trains the model of examples/ddp.py in one process, and prints the largest difference from ./checkpoint.pt.

It uses the batches of three ranks up to STEP, and those of two ranks afterwards.

usage: compare_weights.py STEP
"""

import sys

import ddp
import torch

saved = torch.load("checkpoint.pt")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(2, 64), torch.nn.Tanh(), torch.nn.Linear(64, 1))
optimizer = torch.optim.Adam(model.parameters(), 0.01)
data, epoch, remaining = ddp.create_dataset(), 0, []
for step in range(saved["step"]):
    world_size = 3 if step < int(sys.argv[1]) else 2
    if not remaining:
        order = remaining = torch.randperm(len(data), generator=torch.Generator().manual_seed(2 + epoch)).tolist()
        epoch += 1
    batch, remaining = remaining[: 32 * world_size], remaining[32 * world_size :]
    # DistributedSampler pads an epoch with its first samples.
    points, values = data[batch + order[: -len(batch) % world_size]]
    optimizer.zero_grad()
    torch.nn.functional.mse_loss(model(points), values).backward()
    optimizer.step()
print(max((tensor - saved["model"][name]).abs().max().item() for name, tensor in model.state_dict().items()))
