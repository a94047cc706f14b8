"""Reads GPU utilization and memory when the controller requests them."""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Final, cast

from twisted.internet.interfaces import IReactorFromThreads, IReactorTime

from flodl_tw.agent.gpu.status import query_load
from flodl_tw.util.threads import defer_to_daemon_thread

RETRY_SECS: Final = 10


class GpuMeter:
    """Runs one nvidia-smi at a time. It backs off after failures, because one stuck in the driver cannot be killed."""

    def __init__(self, clock: IReactorTime, environ: Mapping[str, str]) -> None:
        self._clock = clock
        self._query = partial(query_load, environ)
        self._allowed_at = 0.0
        self._delay = 0

    async def read(self) -> list[dict[str, object]]:
        gpus: list[dict[str, object]] = []
        if self._clock.seconds() >= self._allowed_at:
            self._allowed_at = math.inf
            with suppress(OSError):
                gpus = await defer_to_daemon_thread(cast(IReactorFromThreads, self._clock), "gpus", self._query)
            self._delay = 0 if gpus else max(RETRY_SECS, 2 * self._delay)
            self._allowed_at = self._clock.seconds() + self._delay
        return gpus
