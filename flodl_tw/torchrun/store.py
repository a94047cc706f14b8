"""The torchrun agent's view of the controller's store for one round.

torch's agents use the store to assign ranks and for an exit barrier. flodl-tw's agents do neither, and the
controller already assigns ranks and tracks exits, so both exchanges are handled locally without waiting.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any, Final

from torch.distributed import PrefixStore, Store

from flodl_tw.torchrun.session import TorchrunAssignment

ROLE_INFO: Final = "torchelastic/role_info/"
ASSIGNED_RANKS: Final = "torchelastic/assigned_ranks/"
TERMINAL_STATE: Final = "torchelastic/agent/terminal_state"


class AgentStore(PrefixStore):
    """A store with a per-round prefix. ``finished`` is called when all local ranks have succeeded."""

    def __init__(self, store: Store, assignment: TorchrunAssignment, finished: Callable[[], None]) -> None:
        super().__init__(f"torchrun/round_{assignment.group.round}", store)
        first = assignment.ranks[0]
        size = assignment.world_size
        # Base global rank, global world size, base role rank, role world size.
        self._assigned = json.dumps([first, size, first, size]).encode()
        self._finished = finished
        self._role_info = b""

    def set(self, key: str, value: Any) -> None:
        if key.startswith(ROLE_INFO):
            self._role_info = value
        else:
            super().set(key, value)

    def multi_get(self, keys: Sequence[str]) -> Any:
        # The first host's agent reads these to assign ranks; multi_set discards its result.
        return [self._role_info] * len(keys) if keys[0].startswith(ROLE_INFO) else super().multi_get(keys)

    def multi_set(self, keys: Sequence[str], values: Sequence[Any]) -> None:
        if not keys[0].startswith(ASSIGNED_RANKS):
            super().multi_set(keys, values)

    def get(self, key: str) -> Any:
        return self._assigned if key.startswith(ASSIGNED_RANKS) else super().get(key)

    def add(self, key: str, amount: int) -> Any:
        if not key.startswith(TERMINAL_STATE):
            return super().add(key, amount)
        self._finished()
        return 0

    def wait(self, keys: Sequence[str], *timeout: Any) -> None:
        if not keys[0].startswith(TERMINAL_STATE):
            super().wait(keys, *timeout)
