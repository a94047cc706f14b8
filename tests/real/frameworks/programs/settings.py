"""Prints the settings that a framework derives from its launcher.

usage: settings.py accelerate|fabric
"""

import json
import os
import sys

import torch

if sys.argv[1] == "accelerate":
    from accelerate import Accelerator

    accelerator = Accelerator()
    rank, total = accelerator.process_index, accelerator.reduce(torch.tensor(1), "sum")
    settings = [accelerator.mixed_precision, accelerator.state.dynamo_plugin.backend.value]
else:
    from lightning import Fabric

    fabric = Fabric()
    rank, total = fabric.global_rank, fabric.all_reduce(torch.tensor(1), reduce_op="sum")
    settings = [fabric.strategy.precision.precision, type(fabric.strategy).__name__]
os.write(1, f"{json.dumps({'rank': rank, 'size': int(total), 'settings': settings})}\n".encode())
if torch.distributed.is_initialized():
    torch.distributed.destroy_process_group()
