"""Protects the previous checkpoint from a program that deletes a torn one by itself.

Such a program catches Trainer's error, removes its newest checkpoint, and calls ``train`` again. If the torn one has
already been set aside, the program would fail on the missing path, or search again and remove a complete checkpoint.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from .record import CannotResumeError
from .wrapping import wrap_method


class DeletionRefusedError(CannotResumeError):
    """The controller recognizes this class by its name, and does not count it toward a host's quarantine."""


class DeletionGuard:
    """Wraps ``shutil.rmtree`` between the error and the next call of ``train``."""

    def __init__(self) -> None:
        self._torn: str | None = None
        self._complete: str | None = None
        self._wrappers = ExitStack()

    def start(self, torn: str, complete: str | None) -> None:
        """Guard the old path of the torn checkpoint, and the newest complete one, if there is one."""
        self._torn = os.path.realpath(torn)
        self._complete = os.path.realpath(complete) if complete else None
        self._wrappers.enter_context(wrap_method(shutil, "rmtree", self._remove_tree))

    def stop(self) -> None:
        # A module that was imported meanwhile may keep the wrapper.
        self._torn = None
        self._complete = None
        self._wrappers.close()

    def _remove_tree(self, rmtree: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
        # With ignore_errors, a program may pass the None of a search that found nothing.
        target = os.path.realpath(path) if path else ""
        if target == self._complete:
            # Only skipping the call would hang a program that waits for the directory to disappear.
            raise DeletionRefusedError(
                f"the program tried to delete {target}, which is complete. The half-written checkpoint has already "
                "been set aside; if no restart follows, run the job again"
            )

        is_set_aside = target == self._torn and not os.path.exists(target)
        if not is_set_aside:
            rmtree(path, *args, **kwargs)
