import torch.distributed as dist
from harness import run, uses

from pretrain import loop, parallel


def train():
    dist.init_process_group("gloo")
    if uses("sharded"):
        loop.train_sharded()
    else:
        loop.train_split(parallel.create_tensor_group())
    dist.destroy_process_group()


def main():
    run(train)
