"""The collectives of ``--auto-resume``. They use Gloo, because reading a flag from a GPU would synchronize it."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch


class Peers:
    """All ranks of one Trainer."""

    def __init__(self, size: int, timeout_secs: float) -> None:
        self._size = size
        self._group = None
        if size > 1:
            # With a temporary tensor, torch 2.1 and 2.6 can deadlock at exit.
            self._signal = torch.zeros(1, dtype=torch.int32, device="cpu")
            self._group = torch.distributed.new_group(backend="gloo", timeout=timedelta(seconds=timeout_secs))

    def gather(self, value: Any) -> list[Any]:
        """Return each rank's value."""
        values = [value] * self._size
        if self._group is not None:
            torch.distributed.all_gather_object(values, value, group=self._group)
        return values

    def agree(self, signal: int) -> int:
        """Wait for all ranks, and return the highest of their signal numbers."""
        if self._group is None:
            return signal
        self._signal.fill_(signal)
        torch.distributed.all_reduce(self._signal, torch.distributed.ReduceOp.MAX, self._group)
        return int(self._signal)

    def close(self) -> None:
        # A callback may have destroyed all groups.
        if self._group is not None and torch.distributed.is_initialized():
            torch.distributed.destroy_process_group(self._group)
        self._group = None
