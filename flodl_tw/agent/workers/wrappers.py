"""Finds the wrappers that may have kept a stop signal from their programs, which would then train until SIGKILL.

A rank that is the program itself must never count. It has the signal, and needs its workers to finish a long step.

A wrapper is a shell, another program that runs Python, or a Python process that has been waiting for the same child
since before the signal. Its processes get SIGTERM after ``WRAPPER_SECS``, unless the user has chosen the grace period.
That signal does not start the period again.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import Final

from flodl_tw.agent.workers.guardian import find_descendants, find_late_processes, get_boot_ticks, has_started_since
from flodl_tw.agent.workers.shells import is_shell
from flodl_tw.agent.workers.write_watcher import PAUSE_SECS, SAMPLE_SECS, WriteWatcher
from flodl_tw.util import proc

WRAPPER_SECS: Final = 30.0
"""The time for a program to stop if its wrapper does forward the signal. A second signal could kill it."""


def _is_waiting_for_child(pid: int) -> bool:
    with suppress(OSError):
        return proc.read_wait_channel(pid).startswith("do_wait")
    return False


def may_be_wrapper(leader: int, program: int) -> bool:
    """Return whether a session's leader runs another program. ``program`` is its outermost Python, if it has one."""
    return program != leader or is_shell(leader) or _is_waiting_for_child(leader)


def find_needed(leader: int, program: int, pids: Collection[int]) -> set[int]:
    """Return the processes of a wrapper's session that must not get the late SIGTERM.

    The wrapper may have forwarded the first signal. Its program then needs its workers to finish a long step.
    """
    # A wrapper such as uv forwards SIGTERM although it keeps SIGINT, so its program would get two.
    needed = set() if is_shell(leader) else {leader}
    if program == leader or _is_waiting_for_child(program):
        return needed
    workers = find_descendants({program}, pids)
    return needed | (workers.union(filter(_is_tee, pids)) - {program})


def _is_tee(pid: int) -> bool:
    """Return whether the process is ``tee``, without which the program's next print would fail."""
    with suppress(OSError):
        return proc.read_name(pid) == "tee"
    return False


class WrapperWatcher:
    """Watches one stop. Create it just before the leaders of ``sessions`` get their signal.

    ``get_program`` returns the PID of a session's outermost Python interpreter, or that of its leader.
    """

    def __init__(self, sessions: Collection[int], now: float, get_program: Callable[[int], int]) -> None:
        self._sessions = set(sessions)
        self._waiting = set(filter(_is_waiting_for_child, sessions))
        self._get_program = get_program
        self._signaled_ticks = get_boot_ticks()
        self._due_at = now + WRAPPER_SECS
        self._watcher = WriteWatcher(self._due_at)

    def take_overdue(self, running: Mapping[int, list[int]], now: float, console_bytes: int) -> list[int]:
        """Return the sessions whose processes should now get SIGTERM. Each is returned only once."""
        if now < self._due_at - PAUSE_SECS - SAMPLE_SECS:
            return []
        wrappers = [session for session in self._sessions & running.keys() if self._is_wrapper(session, running)]
        if not wrappers:
            return []

        # One rank often writes for all, so its writes show that the others have the signal too.
        pids = [pid for members in running.values() for pid in members]
        training = {pid for pid in pids if not has_started_since(pid, self._signaled_ticks)}
        if self._watcher.is_writing(pids, now, console_bytes, training) or now < self._due_at:
            return []
        self._sessions.difference_update(wrappers)
        return wrappers

    def _is_wrapper(self, session: int, running: Mapping[int, list[int]]) -> bool:
        if is_shell(session) or self._get_program(session) != session:
            return True

        # A Python wrapper has been waiting for the same child since before the signal.
        others = set(running[session]) - {session}
        is_waiting = session in self._waiting and _is_waiting_for_child(session)
        return is_waiting and bool(others) and not find_late_processes(others, self._signaled_ticks)
