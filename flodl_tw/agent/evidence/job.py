"""The facts about a round's ranks that show which of the host's devices they use."""

from __future__ import annotations

import os
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from flodl_tw.agent.gpu.visibility import RankGpus
from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.wire.rank_errors import RankError


@dataclass(frozen=True, slots=True)
class LocalJob:
    """A snapshot, which threads may read. ``environ`` is the ranks' environment, and ``errors`` is by local rank."""

    gpus: RankGpus
    environ: Mapping[str, str] = field(default_factory=dict)
    pids: Collection[int] = ()
    """The ranks' session leaders and interpreters, including those that have exited."""
    errors: Mapping[int, RankError] = field(default_factory=dict)
    nccl_ranks: Collection[int] = ()
    """The local ranks that have an NCCL process group."""
    has_peers: bool = False
    """Whether the world has other hosts."""
    relay_address: str = ""
    """The local address from which flodl's relay process reaches the controller."""

    def owns(self, pid: int) -> bool | None:
        """Return whether a process belongs to a rank, or None if it has exited or is in another PID namespace."""
        if not pid:
            return None
        try:
            return pid in self.pids or os.getsid(pid) in self.pids
        except (OSError, OverflowError):
            return None

    def has_failed_to_connect(self) -> bool:
        # NCCL reports the exit of a peer with the same errors as a failed connection.
        return any(
            Symptom.GLOO_CONNECT in found or (Symptom.NCCL_CONNECT in found and Symptom.LOST_PEER not in found)
            for found in map(classify, self.errors.values())
        )

    def has_failed_in(self, backend: str) -> bool:
        """Return whether a rank's error names the backend."""
        return any(backend.lower() in f"{error.type} {error.message}".lower() for error in self.errors.values())
