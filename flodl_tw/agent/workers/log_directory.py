"""A job's private subdirectory of ``--log-dir``, which other users and their jobs may share."""

from __future__ import annotations

import errno
import os
import re
import secrets
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Final

from flodl_tw.core.wire.assignment import Group

OWN_NAME_BYTES: Final = 8
_ID: Final = re.compile("[0-9a-f]{1,64}")


def choose_directory_name(group: Group | None) -> str:
    """Return the ID of the job or run, or a random name if the controller has sent none, as flodl's does.

    A run's ID stays the same after a failover. A random name differs on each host.
    """
    name = "" if group is None else group.unique_id or group.run_id
    # The controller must not be able to choose a path.
    return name if _ID.fullmatch(name) else secrets.token_hex(OWN_NAME_BYTES)


@dataclass(frozen=True, slots=True)
class LogDirectory:
    path: Path
    owner: int
    """This user's ID as the file system shows it. NFS root squashing and many FUSE mounts change it."""

    @contextmanager
    def open(self) -> Iterator[int]:
        """Yield the directory's descriptor, and recreate it if it is missing. Raise OSError if it was replaced."""
        # Do not create the ancestors of --log-dir, which may belong to a mount that will return.
        self.path.parent.mkdir(exist_ok=True)
        with suppress(FileExistsError):
            self.path.mkdir(mode=0o700)

        descriptor = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
        try:
            owner = os.fstat(descriptor).st_uid
            if owner != self.owner:
                raise PermissionError(errno.EPERM, f"its directory is owned by UID {owner}")
            yield descriptor
        finally:
            os.close(descriptor)


@lru_cache(maxsize=1)
def claim_log_directory(parent: Path, name: str) -> LogDirectory:
    """Create or join the directory ``name``, or else create one with a random suffix. Raise OSError if neither works.

    The suffix is also needed if a job's hosts use different accounts. The cache gives all rounds, all agents of ``run``
    and the report the same suffix.
    """
    parent.mkdir(exist_ok=True)
    shared = parent / name
    with suppress(FileExistsError):
        shared.mkdir(mode=0o700)
    if _is_usable(shared, os.geteuid()):
        return LogDirectory(shared, os.geteuid())

    own = Path(tempfile.mkdtemp(prefix=f"{name}-", dir=parent))
    # A new directory shows whether the file system gives this user another ID.
    owner = own.lstat().st_uid
    if _is_usable(shared, owner):
        own.rmdir()
        return LogDirectory(shared, owner)
    return LogDirectory(own, owner)


def _is_usable(path: Path, owner: int) -> bool:
    """Return whether ``path`` is a writable directory of ``owner``. Anyone can learn a job's ID, and take the name."""
    try:
        status = path.lstat()
    except OSError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == owner and os.access(path, os.R_OK | os.W_OK | os.X_OK)
