"""Predicts what a signal to a rank's first process does, by following it through the wrappers that forward it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from typing import Final

from flodl_tw.agent.workers.shells import is_fatal, is_shell
from flodl_tw.util import proc

FORWARDERS: Final = frozenset({"uv", "timeout", "starter", "starter-suid", "appinit"})
"""Programs that catch a signal only to pass it to their first child. The last three are Apptainer's."""


class Effect(Enum):
    FATAL = auto()
    HANDLED = auto()
    IGNORED = auto()


def predict_effect(leader: int, program: int, number: int) -> Effect:
    """Return a signal's effect on a rank. ``program`` is its interpreter, or ``leader`` if none is known."""
    for pid in _trace_path(leader, program):
        if is_ignored(pid, number):
            return Effect.IGNORED
        if is_fatal(pid, number):
            return Effect.FATAL
        if is_shell(pid):
            # A trap usually keeps the signal.
            break
    return Effect.HANDLED


def is_ignored(pid: int, number: int) -> bool:
    try:
        mask = int(proc.read_status(pid).get("SigIgn", "0"), 16)
    except OSError:
        return False
    return bool(mask & (1 << (number - 1)))


def _trace_path(leader: int, program: int) -> Iterator[int]:
    """Yield the processes from the rank's first to its program."""
    pid = leader
    yield pid
    for pid in _list_ancestry(leader, program):
        yield pid
    # A program without a probe has not made itself known.
    with suppress(OSError):
        while proc.read_name(pid) in FORWARDERS and (children := _list_children(pid)):
            pid = children[0]
            yield pid


def _list_ancestry(leader: int, program: int) -> list[int]:
    """Return the descendants of ``leader`` that lead to ``program``, or nothing if the chain is broken."""
    chain: list[int] = []
    pid = program
    with suppress(OSError):
        while pid > 1 and pid != leader:
            chain.insert(0, pid)
            pid = proc.read_stat(pid).parent
    return chain if pid == leader else []


def _list_children(parent: int) -> list[int]:
    """Return a process's children, oldest first."""
    found = []
    for pid in proc.list_pids():
        with suppress(OSError):
            if (stat := proc.read_stat(pid)).parent == parent:
                found.append((stat.start_ticks, pid))
    return [pid for _, pid in sorted(found)]
