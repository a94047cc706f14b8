"""Protects the previous checkpoint from a program that deletes a torn one by itself.

Such a program catches Trainer's error, removes its newest checkpoint, and calls ``train`` again. If the torn one has
already been set aside, the program would fail on the missing path, or search again and remove a complete checkpoint.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any

from .console import print_line
from .wrapping import wrap_method


class DeletionGuard:
    """Skips one call of ``shutil.rmtree``, between the error and the next call of ``train``."""

    def __init__(self) -> None:
        self._paths: set[str] = set()
        self._wrappers = ExitStack()

    def start(self, paths: Iterable[str]) -> None:
        """Skip the first deletion of any of these paths."""
        self._paths = {os.path.realpath(path) for path in paths}
        self._wrappers.enter_context(wrap_method(shutil, "rmtree", self._remove_tree))

    def stop(self) -> None:
        self._paths = set()
        self._wrappers.close()

    def _remove_tree(self, rmtree: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        is_guarded = isinstance(path, (str, os.PathLike)) and os.path.realpath(path) in self._paths
        if is_guarded:
            self.stop()
            print_line(f"not deleting {path}, because the half-written checkpoint has already been set aside")
        else:
            rmtree(path, *args, **kwargs)
