"""The collectives of ``--auto-resume``.

They use the default process group. A Gloo group would avoid waiting for the GPU, but it needs a socket for every pair
of ranks, a network setup that an NCCL job may lack, and a timeout that only the program knows.
"""

from __future__ import annotations

from typing import Any

import torch


class Peers:
    """All ranks of the Trainer that has these TrainingArguments."""

    def __init__(self, args: Any) -> None:
        self._size = args.world_size
        if self._size > 1:
            # If Gloo's thread frees the last reference to a tensor, torch 2.1 and 2.6 can deadlock at exit.
            self._signal = torch.zeros(1, dtype=torch.int32, device=args.device)

    def gather(self, value: Any) -> list[Any]:
        """Return each rank's value."""
        values = [value] * self._size
        if self._size > 1:
            torch.distributed.all_gather_object(values, value)
        return values

    def agree(self, signal: int) -> int:
        """Wait for all ranks, and return the highest of their signal numbers."""
        if self._size == 1:
            return signal
        self._signal.fill_(signal)
        torch.distributed.all_reduce(self._signal, torch.distributed.ReduceOp.MAX)
        return int(self._signal)
