"""Collects what a rank reports about its imports."""

from __future__ import annotations

import ast
import os
from typing import Final

from flodl_tw.agent.rank_site.flodl_warm_imports import open_anonymous_file
from flodl_tw.agent.rank_site.flodl_warm_server import ABANDONED

MAX_REPORT_BYTES: Final = 1 << 18

Changes = dict[str, dict[str, str | None]]
"""For each module, the variables that the program changed before importing it. None marks a removal."""


class RankReport:
    """The environment changes that one local rank made before each import.

    The rank appends them to a file in every round. The file is anonymous, because variables can hold secrets.
    """

    def __init__(self) -> None:
        self._descriptor = open_anonymous_file()
        self._offset = 0
        self._modified_at = 0
        self.path = f"/proc/{os.getpid()}/fd/{self._descriptor}"
        self.changes: Changes = {}
        self.abandon_reason: str | None = None
        """Why the forked rank could not use the preloaded modules in this round."""
        self.abandoned_module = ""
        self.needs_new_round = False
        """Whether the rank is waiting to be stopped, because it cannot use another host's imports."""

    def read(self) -> bool:
        """Update ``changes`` from the lines that the rank has appended, and return whether there were any."""
        *lines, _ = os.pread(self._descriptor, MAX_REPORT_BYTES, self._offset).split(b"\n")
        for line in lines:
            self._offset += len(line) + 1
            try:
                module, detail = ast.literal_eval(line.decode("ascii"))
                if module == ABANDONED:
                    self.abandoned_module, self.abandon_reason, self.needs_new_round = detail
                    self.changes = {}
                else:
                    self.changes = {**self.changes, str(module): dict(detail)}
            except (SyntaxError, TypeError, ValueError):
                # The rank was killed while it wrote the line.
                continue
        return bool(lines)

    def poll_activity(self) -> bool:
        """Return whether the rank has imported any module since the last call."""
        before = self._modified_at
        self._modified_at = os.fstat(self._descriptor).st_mtime_ns
        return before != self._modified_at

    def reset(self) -> None:
        """Empty the file for the next round, and keep ``changes``."""
        os.ftruncate(self._descriptor, 0)
        self._offset = 0
        self.abandon_reason = None
        self.needs_new_round = False

    def close(self) -> None:
        os.close(self._descriptor)
