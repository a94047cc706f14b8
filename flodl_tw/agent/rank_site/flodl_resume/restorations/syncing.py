"""Delays the deletion of the only other checkpoint until the new one is on the disk.

Rank 0 deletes it as soon as it has written its own files, which may then still be in the page cache. In every job, that
rank first flushes the files that it sees. Waiting for the other ranks needs a collective, so only the option does that.
"""

from __future__ import annotations

import errno
import os
import re
from collections.abc import Callable
from functools import partial
from typing import Any

from ..checkpoints import get_path
from ..rotation import wrap_rotation
from ..wrapping import Patches

_RANK = re.compile(r"(?:^rng_state_|^__|rank_?)([0-9]+)")
"""Finds the writer in the name of a file of Trainer, torch.distributed.checkpoint, DeepSpeed or FSDP."""
_WRITE_ERRORS = (errno.EIO, errno.ENOSPC, errno.EDQUOT)
"""Other errors mean that a file is gone, or that its file system has no fsync."""


def sync_before_rotation(trainer: Any, patches: Patches) -> None:
    """Make the rank that deletes the old checkpoint flush the new one first."""

    def sync_and_rotate(rotate: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        directory = kwargs.get("output_dir") or trainer.args.output_dir
        sync_checkpoint(get_path(directory, trainer.state.global_step), lambda name: True)
        return rotate(*args, **kwargs)

    if trainer.args.save_total_limit == 1:
        wrap_rotation(trainer, sync_and_rotate, patches)


class Syncer:
    """Makes every rank flush its own files before the deletion. ``wait`` returns once all ranks have called it."""

    def __init__(self, trainer: Any, directory: str, wait: Callable[[], object], patches: Patches) -> None:
        self._trainer = trainer
        self._directory = directory
        self._wait = wait
        self._rotate: Callable[[], Any] | None = None
        if trainer.args.save_total_limit == 1:
            wrap_rotation(trainer, self._defer, patches)
            patches.before(trainer.callback_handler, "on_save", self._end_save)

    def _defer(self, rotate: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
        # A callback may run another Trainer.
        is_own = os.path.realpath(kwargs.get("output_dir") or "") == self._directory
        if is_own and self._trainer.control.should_save:
            self._rotate = partial(rotate, *args, **kwargs)
        else:
            # If the program has called Trainer's save itself, no on_save follows.
            rotate(*args, **kwargs)

    def _end_save(self) -> None:
        rotate, self._rotate = self._rotate, None
        path = get_path(self._directory, self._trainer.state.global_step)
        sync_checkpoint(path, partial(is_own_file, self._trainer.args))
        self._wait()
        if rotate is not None:
            rotate()


def sync_checkpoint(path: str, is_wanted: Callable[[str], bool]) -> None:
    """Flush the files with the wanted names, and the directories that have them."""
    for parent, _, names in os.walk(path):
        for name in filter(is_wanted, names):
            _sync(os.path.join(parent, name))
        _sync(parent)
    _sync(os.path.dirname(path))


def is_own_file(args: Any, name: str) -> bool:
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
