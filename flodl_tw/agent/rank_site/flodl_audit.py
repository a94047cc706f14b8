"""Runs steps of a read after the program's audit hooks, and before the audited call. Must run on Python 3.6.

Some versions of ``sys._current_frames`` and ``sys._current_exceptions`` must not start a garbage collection. They first
call the audit hooks, during which the whole program can run. If the collector were already paused, the program could
save the paused settings and restore them later, as ``torch.compile`` does.

Python calls hooks in the order in which they were added, so the last hook can pause the collector unnoticed. Ours is
added only to a program that has a hook. It consists of built-in functions, so it runs no Python code in any thread.

faulthandler calls no hooks, but it crashes if a native thread is just entering Python.

A hook that itself calls ``sys._current_frames`` can still see the pause. If the program's hook forbids the addition of
ours, a rank on Python 3.11.0 to 3.11.11 is not monitored during pauses in training.
"""

import sys
from _thread import get_ident
from itertools import repeat, starmap

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from typing import Any

audit: "Any" = getattr(sys, "audit", type)
"""``audit(None)`` raises TypeError if there is a hook, and calls none."""
_add_hook: "Any" = getattr(sys, "addaudithook", type)


class LastHook:
    """A hook that runs the steps in ``pending`` when their thread raises one of ``events``. Creating it adds it."""

    def __init__(self, events: "tuple[str, ...]") -> None:
        self.pending: "dict[int, Iterable[Any]]" = {}  # noqa: UP037
        self.is_last = [True]
        """Becomes empty just before another hook is added."""
        thread_ids = starmap(get_ident, repeat(()))
        run_pending = map(list, map(self.pending.pop, thread_ids, repeat(())))
        properties = dict.fromkeys(events, _create_property(run_pending))
        properties["sys.addaudithook"] = _create_property(map(list.clear, repeat(self.is_last)))
        # The hook is getattr(listener, event, arguments), so each event runs the property of its name, if there is one.
        hook = _bind(getattr, type("Listener", (), properties)())
        references = sys.getrefcount(hook)
        _add_hook(hook)
        # Python does not report that one of the program's hooks has forbidden the addition.
        self.is_forbidden = sys.getrefcount(hook) == references
        if self.is_forbidden:
            self.is_last.clear()


_bind: "Any" = type(LastHook.__init__.__get__(object()))
"""``types.MethodType``, whose module may not be loaded."""
_latest: "LastHook | None" = None


def _create_property(steps: "Iterator[Any]") -> property:
    """Return a property that takes one step each time that it is read."""
    return property(_bind(next, steps))


def get_last_hook(events: "tuple[str, ...]") -> "LastHook | None":
    """Return our hook, after adding one if the program has added a later one. Return None if there is no hook."""
    global _latest  # noqa: PLW0603
    try:
        audit(None)
    except TypeError:
        pass
    else:
        return None
    if _latest is None or not (_latest.is_last or _latest.is_forbidden):
        _latest = LastHook(events)
    return _latest


def cancel_pending() -> None:
    """Forget the steps of a read during which the process forked. A thread of the child could get the same ID."""
    if _latest is not None:
        _latest.pending.clear()
