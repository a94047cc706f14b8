"""Advice for a program that has replaced the store's address, which happens to work under torchrun."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from flodl_tw.agent.workers.monitor import RankMonitor
from flodl_tw.agent.workers.probe_link import StoreAddress
from flodl_tw.core.addresses import format_endpoint
from flodl_tw.core.wire.stacks import RankStack


class ReplacedStore(NamedTuple):
    """A rank that cannot reach the address that its program has chosen, and the store's actual address."""

    rank: int
    chosen: StoreAddress
    actual: tuple[str, int]

    @property
    def override(self) -> str:
        """The argument or the variables with which the program has replaced the address."""
        if not self.chosen.is_from_environment:
            return f"init_method='tcp://{format_endpoint(self.chosen.host, self.chosen.port)}'"
        values = zip(("MASTER_ADDR", "MASTER_PORT"), (self.chosen.host, self.chosen.port), self.actual, strict=True)
        return " and ".join(f"{name}={value}" for name, value, original in values if value != original)

    @property
    def remedy(self) -> str:
        hint = "leave MASTER_ADDR and MASTER_PORT unchanged and use init_method='env://'"
        if self.chosen.port == self.actual[1]:
            return hint
        return f"use flodl-tw launch --master-port {self.chosen.port}, or {hint}"

    def describe(self) -> str:
        return (
            f"rank {self.rank} cannot connect to {format_endpoint(self.chosen.host, self.chosen.port)}, which the "
            f"program chose; the store is at {format_endpoint(*self.actual)}: {self.remedy}"
        )


def find_replaced_stores(monitor: RankMonitor, store: tuple[str, int] | None) -> Iterator[ReplacedStore]:
    """Yield the ranks that cannot reach an address other than ``store``, which is None if they need not use it."""
    for rank, address in monitor.find_unreachable_stores():
        if store is not None and (address.host, address.port) != store:
            yield ReplacedStore(rank, address, store)


def is_connecting_to_store(stack: RankStack) -> bool:
    return any(frame.function == "_create_c10d_store" for frame in stack.frames)
