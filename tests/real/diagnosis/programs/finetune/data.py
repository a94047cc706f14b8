import torch
from harness import RANK, WORLD_SIZE


def create_rows(count):
    return [{"tokens": torch.randint(32, (8,)), "labels": torch.randn(8)} for _ in range(count)]


class Shards(torch.utils.data.IterableDataset):
    def __init__(self, shards):
        self.shards = shards

    def __iter__(self):
        for shard in self.shards[RANK::WORLD_SIZE]:
            yield from shard
