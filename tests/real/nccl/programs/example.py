"""Run the script in ``sys.argv[1]``, without the two things that the simulated device cannot do."""

import runpy
import sys

import torch
import torch.distributed as dist

# Collectives move no data, so DDP cannot compare the ranks' models.
dist._verify_params_across_processes = lambda *args: None
# The device has no cuBLAS.
torch.Tensor.__matmul__ = lambda left, right: (left.unsqueeze(-1) * right).sum(-2)
torch.nn.functional.linear = lambda inputs, weight, bias: inputs @ weight.T + bias

del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
