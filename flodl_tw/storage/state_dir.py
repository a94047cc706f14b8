"""The state directory: a lock, the generated token and the run history.

Each host name and port has its own directory (mode 0700), so that controllers never share a token by accident.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import socket
import stat
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from flodl_tw.config.reader import get_env
from flodl_tw.config.token_file import IGNORE_WARNING, WarningCallback, create_token_file, read_token_file
from flodl_tw.core.errors import SettingError
from flodl_tw.util.files import find_user_state_dir, unwritable_error

_NO_LOCKS: Final = (errno.ENOSYS, errno.ENOLCK, errno.EOPNOTSUPP)
"""Errors from file systems that lack locking or cannot reach their lock server."""
_locks: Final[dict[Path, int]] = {}
"""Descriptors of the locks that this process holds."""


def service_state_dir(environ: Mapping[str, str]) -> Path | None:
    """Return the service's systemd StateDirectory, if any."""
    # A unit may list several; any of them will do.
    service = (get_env(environ, "STATE_DIRECTORY") or "").split(":")[0]
    return Path(service) if service else None


def default_state_dir(environ: Mapping[str, str]) -> Path:
    service = service_state_dir(environ)
    if service is not None:
        return service
    try:
        return find_user_state_dir(environ, Path.home)
    except RuntimeError:
        hint = "choose a directory that you own, or use --token-file"
        raise SettingError("--state-dir", "", "the default needs a home directory", hint) from None


def load_state_token(directory: Path, port: int) -> tuple[bytes, Path]:
    """Return the token in a locked state directory and its path, generating it on first use."""
    path = directory / "token"
    legacy_path = directory.parent / str(port) / "token"
    if not os.path.lexists(path) and os.path.lexists(legacy_path):
        # Earlier releases named the directory after the port only.
        path = legacy_path
    return load_or_create_token(path), path


def state_dir_path(base: Path, port: int) -> Path:
    name = re.sub("[^0-9A-Za-z._-]", "_", socket.gethostname())
    return base / f"{name}-{port}"


def get_lock(directory: Path) -> int | None:
    """Return the descriptor of the state directory's lock file, or None on a file system without locks."""
    return _locks.get(directory)


def adopt_lock(directory: Path, lock: int) -> None:
    """Keep the lock descriptor received from the previous controller. The lock is held until both processes exit."""
    _locks[directory] = lock


def adopt_state_dir(base: Path, port: int, warn: WarningCallback) -> None:
    """Rename the port's most recently used directory to the current host name, unless this host already has one.

    A replaced container has a new host name but the same volume. A directory that cannot be locked is left in place,
    because a controller on another machine may be using it.
    """
    target = state_dir_path(base, port)
    if os.path.lexists(target):
        return
    try:
        if base.is_symlink():
            _check_owner(base.lstat(), root=True)
        candidates = [lock.parent for lock in base.glob(f"*-{port}/lock")]
        previous = max(candidates, key=lambda path: path.lstat().st_mtime_ns, default=None)
    except OSError:
        # lock_state_dir reports an unusable base directory.
        return
    if previous is None:
        return
    try:
        with open(open_lock(previous), "rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            previous.rename(target)
    except OSError as error:
        reason = "another controller is using it" if isinstance(error, BlockingIOError) else error.strerror
        warn(
            f"--state-dir {base}: cannot reuse the token and history in {previous.name} ({reason}); "
            f"to reuse them, stop both controllers and replace {target.name} with that directory"
        )
    else:
        warn(f"--state-dir {base}: the host name changed, so {previous.name} was renamed to {target.name}")


def lock_state_dir(
    base: Path, port: int, warn: WarningCallback = IGNORE_WARNING, *, only_for_token: bool = False
) -> Path:
    """Create the directory for this host and port, and lock it until the process exits."""
    path = state_dir_path(base, port)
    try:
        if base.is_symlink():
            _check_owner(base.lstat(), root=True)
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = open_lock(path)
    except OSError as error:
        problem = f"it cannot be used ({error.strerror})"
        hint = "choose a directory that you own" + (", or use --token-file" if only_for_token else "")
        raise SettingError("--state-dir", path, problem, hint) from None
    _acquire(lock, path, warn)
    return path


def relock_state_dir(path: Path) -> None:
    """Recreate and lock a directory that was removed. Raise OSError or SettingError on failure."""
    if path.parent.is_symlink():
        _check_owner(path.parent.lstat(), root=True)
    path.mkdir(mode=0o700, exist_ok=True)
    _acquire(open_lock(path), path, IGNORE_WARNING)


def _acquire(lock: int, path: Path, warn: WarningCallback) -> None:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(lock)
        if error.errno in _NO_LOCKS:
            problem = f"it cannot be locked against other controllers ({error.strerror})"
            warn(f"--state-dir {path}: {problem}; choose a directory on a local disk")
            return
        hint = "stop that controller, or give each its own --state-dir"
        raise SettingError("--state-dir", path, "another controller for this port holds its lock", hint) from None
    _locks[path] = lock


def open_lock(path: Path) -> int:
    """Open the lock file. Reject symlinks and other users' directories, which an attacker could have planted."""
    try:
        directory = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    except NotADirectoryError:
        raise NotADirectoryError(errno.ENOTDIR, "a symlink or not a directory") from None
    try:
        _check_owner(os.fstat(directory))
        os.fchmod(directory, 0o700)
        flags = os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK
        return os.open("lock", flags, 0o600, dir_fd=directory)
    finally:
        os.close(directory)


def _check_owner(status: os.stat_result, *, root: bool = False) -> None:
    """Raise OSError unless the current user owns the file. With ``root``, also accept uid 0."""
    if status.st_uid != os.geteuid() and not (root and status.st_uid == 0):
        raise PermissionError(errno.EPERM, f"owned by another user, uid {status.st_uid}")


def create_runs_dir(directory: Path) -> Path:
    path = directory / "runs"
    try:
        path.mkdir(mode=0o700, exist_ok=True)
    except OSError as error:
        raise unwritable_error("--state-dir", path, error) from None
    return path


def load_or_create_token(path: Path) -> bytes:
    try:
        if not os.path.lexists(path):
            create_token_file(str(path))
        status = path.lstat()
        if stat.S_ISLNK(status.st_mode):
            raise OSError(errno.ELOOP, "it is a symlink")
        _check_owner(status)
    except OSError as error:
        raise unwritable_error("--state-dir", path, error) from None
    return read_token_file(str(path), "--state-dir")
