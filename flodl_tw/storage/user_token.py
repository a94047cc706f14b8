"""The token that ``launch`` uses if it is given none. Hosts that share the user's home directory read the same file."""

from __future__ import annotations

import os
import secrets
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from flodl_tw.config.token_file import create_token_file, read_token_file
from flodl_tw.core.errors import SettingError
from flodl_tw.core.tokens import SALT_BYTES, USER_TOKEN_NAME, format_path, parse_token
from flodl_tw.storage.job_dir import FALLBACK_ROOT
from flodl_tw.util.threads import BoundedCaller

SHARED_WAIT_SECS: Final = 60.0
"""The time limit for a home directory that all hosts of a job read at once."""
LOCAL_WAIT_SECS: Final = 1.0
"""The time limit if the job stays on this machine, and so can do without the home directory."""


@dataclass(frozen=True, slots=True)
class UserToken:
    value: bytes = field(repr=False)
    path: Path
    """The file in the home directory."""
    problem: str = ""
    """Why the token is not from that file, and so is valid only on this machine."""
    is_faulty: bool = False
    """Whether the file exists, but is damaged or not private."""


def load_user_token(environ: Mapping[str, str], *, has_other_hosts: bool) -> UserToken:
    """Return the user's token. Create the file only if other hosts may need it, because homes get into backups."""
    path = Path(environ.get("HOME") or os.path.expanduser("~"), USER_TOKEN_NAME)
    load = partial(_read_or_create if has_other_hosts else _read, path)
    caller = BoundedCaller("token", SHARED_WAIT_SECS if has_other_hosts else LOCAL_WAIT_SECS)
    try:
        return UserToken(caller.call(load), path)
    except OSError as error:
        return UserToken(load_machine_token(), path, str(error.strerror))
    except SettingError as error:
        return UserToken(load_machine_token(), path, error.limit, is_faulty=True)


def load_machine_token() -> bytes:
    """Return the token that the user's launchers on this machine share, whatever their home directory is."""
    with suppress(OSError, SettingError):
        return _read_or_create(FALLBACK_ROOT / f".flodl-tw-{os.geteuid()}.token")
    # A job with one launcher needs no file.
    return parse_token(secrets.token_hex(SALT_BYTES), "token")


def _read_or_create(path: Path) -> bytes:
    if not os.path.lexists(path):
        _create(path)
    return _read(path)


def _read(path: Path) -> bytes:
    uid = path.lstat().st_uid
    # Another user can create the file in a directory such as /tmp.
    if uid not in (os.geteuid(), path.parent.stat().st_uid):
        raise SettingError("your token", format_path(str(path)), f"it belongs to uid {uid}", "remove it")
    return read_token_file(str(path), "your token")


def _create(path: Path) -> None:
    """Publish a complete file, unless another launcher is faster. ``link`` is atomic even on NFS."""
    draft = path.with_name(f"{path.name}.{secrets.token_hex(8)}")
    create_token_file(str(draft))
    try:
        descriptor = os.open(draft, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
        with open(descriptor, "rb"):
            os.fsync(descriptor)
            if os.geteuid() == 0:
                # Under sudo or in a container, root must not lock the home's user out.
                with suppress(OSError):
                    os.fchown(descriptor, path.parent.stat().st_uid, -1)
        with suppress(FileExistsError):
            os.link(draft, path)
    finally:
        draft.unlink()
