import torch

from pretrain import parallel, tuning


class SplitLinear(torch.nn.Linear):
    def __init__(self, group):
        super().__init__(8, 8)
        self.group = group

    def forward(self, inputs):
        tile = tuning.choose_tile(len(inputs), self.group)
        partial = sum((rows @ self.weight).sum(0) for rows in inputs.split(tile))
        total = parallel.add_up(partial, self.group)
        return torch.tanh(total + self.bias)


class Block(torch.nn.Linear):
    def forward(self, inputs):
        if len(inputs) > 4:
            raise torch.OutOfMemoryError("out of memory: tried to allocate 3 GiB")
        return super().forward(inputs).relu()
