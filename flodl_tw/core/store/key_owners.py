"""Inference of the rank that should set a store key, from the key's name."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

ADDRESS_PREFIX: Final = b"/default_pg/0//"
_GROUP: Final = r"/default_pg/0//(?:(?P<group>[^/]+)//)?"
_GLOO: Final = re.compile(_GROUP + r"cpu//[0-9]+/(?P<rank>[0-9]{1,9})")
_NCCL: Final = re.compile(_GROUP + r"cuda//(?:(?P<rank>[0-9]{1,9}):)?[0-9]+")
"""An NCCL unique ID, set by the group's rank 0 or by the lower rank of a point-to-point pair."""


@dataclass(frozen=True, slots=True)
class KeyOwner:
    """A rank within a process group. ``group`` is None for the default group."""

    rank: int
    group: str | None

    @property
    def text(self) -> str:
        return f"rank {self.rank}" + ("" if self.group is None else f" of group {self.group}")


def format_gloo_key(rank: int) -> bytes:
    """Return the key of a rank's address in the default group, on Gloo's first device."""
    return ADDRESS_PREFIX + b"cpu//0/%d" % rank


def find_key_owner(key: str) -> KeyOwner | None:
    """Return the rank that should set a Gloo or NCCL key, or None for other keys."""
    found = _GLOO.fullmatch(key) or _NCCL.fullmatch(key)
    return None if found is None else KeyOwner(int(found["rank"] or 0), found["group"])
