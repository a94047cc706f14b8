"""Writes Trainer's step to ``FLODL_TW_STEP_FILE``, which only rank 0 has."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Any

from .wrapping import Patches

VARIABLE = "FLODL_TW_STEP_FILE"
MAX_STEP = 2**53
FILE_BYTES = 160
"""Every write is padded to this length. Truncating the file first would let a kill leave it empty."""


class StepWriter:
    """The step file of one training. No method raises an error of its own."""

    def __init__(self) -> None:
        self._path = os.environ.get(VARIABLE)
        self._descriptor: int | None = None
        self._start_step: Any = 0
        self._saved_step: Any = 0
        self._written = b""

    def __getstate__(self) -> dict[str, Any]:
        # A copy of the Trainer must not use this descriptor, whose number may by then belong to a checkpoint.
        return {**vars(self), "_path": None, "_descriptor": None}

    def watch(self, trainer: Any) -> Patches:
        """Follow Trainer's events until the returned context ends."""
        patches = Patches()
        patches.callback(self._close)
        if self._path:
            # The callbacks may refuse the checkpoint, whereas a step counts even if one of its callbacks fails.
            patches.after(trainer.callback_handler, "on_train_begin", lambda _: self._begin_training(trainer.state))
            patches.before(trainer.callback_handler, "on_step_end", lambda: self._write(trainer.state))
            # StopCallback waits until every rank has written its files.
            patches.after(trainer.callback_handler, "on_save", lambda _: self.record_save(trainer.state))
        return patches

    def record_save(self, state: Any) -> None:
        self._saved_step = state.global_step
        # A cleaner of temporary files may have removed this one.
        self._close()
        self._write(state)

    def _begin_training(self, state: Any) -> None:
        self._start_step = state.global_step
        self._saved_step = state.global_step
        self._write(state)

    def _write(self, state: Any) -> None:
        if not self._path:
            return
        try:
            data = self._encode(state)
            if data == self._written:
                return
            if self._descriptor is None:
                self._descriptor = os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_NONBLOCK | os.O_NOFOLLOW, 0o644)
            os.pwrite(self._descriptor, data, 0)
            self._written = data
        except OSError as error:
            # The TimeoutError of a program's signal handler has no errno, and must reach the program.
            if isinstance(error, TimeoutError) and error.errno is None:
                raise
        except (TypeError, ValueError):
            return

    def _encode(self, state: Any) -> bytes:
        # %d also accepts a float, such as max_steps=1e5.
        data = b'{"step": %d, "start_step": %d' % (state.global_step, self._start_step)
        if 0 < state.max_steps <= MAX_STEP:
            data += b', "total_steps": %d' % state.max_steps
        if self._saved_step:
            data += b', "saved_step": %d' % self._saved_step
        return (data + b"}").ljust(FILE_BYTES)

    def _close(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            with suppress(OSError):
                os.close(descriptor)
