"""Delays the deletion of the only other checkpoint until every rank's part of the new one is on the disk.

Rank 0 deletes it as soon as it has written its own files, which may then still be in the page cache.
"""

from __future__ import annotations

import errno
import os
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from .checkpoints import get_path
from .wrapping import wrap_method

_RANK = re.compile(r"(?:^rng_state_|^__|rank_?)([0-9]+)")
"""Finds the writer in the name of a file of Trainer, torch.distributed.checkpoint, DeepSpeed or FSDP."""
_WRITE_ERRORS = (errno.EIO, errno.ENOSPC, errno.EDQUOT)
"""Other errors mean that a file is gone, or that its file system has no fsync."""


class Syncer:
    """``wait`` returns once all ranks have called it."""

    def __init__(self, trainer: Any, directory: str, wait: Callable[[], None]) -> None:
        self._trainer = trainer
        self._directory = directory
        self._wait = wait
        self._rotate: Callable[[], Any] | None = None

    @contextmanager
    def watch(self) -> Iterator[None]:
        trainer = self._trainer
        with ExitStack() as stack:
            if trainer.args.save_total_limit == 1:
                stack.enter_context(wrap_method(trainer.callback_handler, "on_save", self._end_save))
                stack.enter_context(wrap_method(trainer, "_rotate_checkpoints", self._defer))
                # From transformers 5.2 on, it is a function.
                stack.enter_context(wrap_method(sys.modules["transformers.trainer"], "rotate_checkpoints", self._defer))
            yield

    def _defer(self, rotate: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
        # A callback may run another Trainer.
        is_own = os.path.realpath(kwargs.get("output_dir") or "") == self._directory
        if is_own and self._trainer.control.should_save:
            self._rotate = partial(rotate, *args, **kwargs)
        else:
            # If the program has called Trainer's save itself, no on_save follows.
            rotate(*args, **kwargs)

    def _end_save(self, on_save: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        rotate, self._rotate = self._rotate, None
        sync_checkpoint(get_path(self._directory, self._trainer.state.global_step), self._trainer.args)
        self._wait()
        if rotate is not None:
            rotate()
        return on_save(*args, **kwargs)


def sync_checkpoint(path: str, args: Any) -> None:
    """Flush this rank's files, and the directories that name them."""
    for parent, _, names in os.walk(path):
        for name in names:
            if _is_own_file(name, args):
                _sync(os.path.join(parent, name))
        _sync(parent)
    _sync(os.path.dirname(path))


def _is_own_file(name: str, args: Any) -> bool:
    match = _RANK.search(name)
    if match is None:
        return bool(args.should_save)
    return bool(int(match[1]) == args.process_index)


def _sync(path: str) -> None:
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        if error.errno in _WRITE_ERRORS:
            raise OSError(error.errno, error.strerror, path) from None
