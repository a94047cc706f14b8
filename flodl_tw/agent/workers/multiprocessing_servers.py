"""Recognizes multiprocessing's fork server and resource tracker, which begin to exit only after their rank.

The fork server, which is the default from Python 3.14 on, has imported the program, so it exits as slowly as a rank.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Final

from flodl_tw.util import proc
from flodl_tw.util.threads import BoundedCaller

SERVERS: Final = (
    "from multiprocessing.forkserver import main",
    "from multiprocessing.resource_tracker import main",
)
"""Parts of their arguments."""
MAX_READ_SECS: Final = 0.5


def omit_servers(sessions: Collection[Collection[int]]) -> list[int]:
    """Return the processes of each session that has more than servers, or of all sessions if /proc does not answer."""
    # Reading the arguments blocks while a process holds its memory lock, as in a wedged driver or on a dead mount.
    caller = BoundedCaller("leftovers", MAX_READ_SECS, requires_thread=True)
    with suppress(TimeoutError):
        sessions = caller.call(lambda: [session for session in sessions if not _has_only_servers(session)])
    return [pid for session in sessions for pid in session]


def _has_only_servers(session: Iterable[int]) -> bool:
    try:
        commands = list(filter(None, map(_read_command, session)))
    except OSError:
        return False

    # The fork server's descendants have its arguments, and keep it alive. A second such process is therefore a worker.
    has_duplicate = len(set(commands)) < len(commands)
    return not has_duplicate and all(map(_is_server, commands))


def _read_command(pid: int) -> str:
    """Return a process's arguments, which can hold passwords. They are empty if it is exiting, or has exited."""
    try:
        return " ".join(proc.read_arguments(pid))
    except (FileNotFoundError, ProcessLookupError):
        return ""


def _is_server(command: str) -> bool:
    return any(server in command for server in SERVERS)
