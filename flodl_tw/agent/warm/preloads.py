"""Chooses the modules that a fork server imports."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Final

from flodl_tw.agent.warm.reports import Changes

MAX_CHANGES_BYTES: Final = 1 << 16
"""The server's configuration must fit in one environment variable."""


class Preloads:
    """The requested modules and the frameworks that a rank imported, except for those that proved unsafe."""

    def __init__(self, requested: Sequence[str]) -> None:
        self._requested = requested
        self.excluded: list[str] = []

    def list_requested(self) -> list[str]:
        return [name for name in self._requested if self._is_allowed(name)]

    def list_observed(self, changes: Changes) -> list[str]:
        """Return the other modules in a rank's report, in the order of their import."""
        names = []
        size = 0
        for name, variables in changes.items():
            size += len(json.dumps([name, name, variables]))
            if name not in self._requested and self._is_allowed(name) and size <= MAX_CHANGES_BYTES:
                names.append(name)
        return names

    def exclude(self, name: str) -> bool:
        """Leave out a module and its submodules. Return False if it is left out already, or is torch itself."""
        if name in ("", "torch") or not self._is_allowed(name):
            return False
        self.excluded.append(name)
        return True

    def _is_allowed(self, name: str) -> bool:
        return not any(f"{name}.".startswith(f"{excluded}.") for excluded in self.excluded)
