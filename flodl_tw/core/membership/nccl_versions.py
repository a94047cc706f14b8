"""Finds NCCL patch versions that pass admission but cannot form a communicator."""

from __future__ import annotations

from typing import Final

from flodl_tw.core.formatting import join_truncated
from flodl_tw.core.membership.constraints import NCCL_CONSTRAINT, quote_value
from flodl_tw.core.membership.ledger import Ledger

FIRST_STRICT_VERSION: Final = (2, 23, 4)
"""From this release on, NCCL requires identical versions."""
MAX_LISTED: Final = 4


def describe_patch_mismatch(ledger: Ledger) -> str | None:
    """List the world's hosts by NCCL version, rarest first, or return None if NCCL accepts the mix."""
    if ledger.expected(NCCL_CONSTRAINT) is None:
        return None
    hosts: dict[tuple[int, int, int], list[str]] = {}
    for member in ledger.world():
        version = member.offer.hello.nccl_version
        # Patch 0 comes from --nccl-version MAJOR.MINOR, and means unknown.
        if version is not None and version[2]:
            hosts.setdefault(version, []).append(repr(member.host))
    if len(hosts) < 2 or max(hosts) < FIRST_STRICT_VERSION:
        return None
    groups = sorted(hosts.items(), key=lambda group: len(group[1]))
    parts = [f"{quote_value(version)} on {join_truncated(names, MAX_LISTED)}" for version, names in groups]
    return join_truncated(parts, MAX_LISTED, "; ")
