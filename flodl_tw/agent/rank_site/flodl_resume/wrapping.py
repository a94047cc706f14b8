"""Wraps the methods of one object, such as Trainer's callback handler, during a training.

Code that must run before the program's callbacks cannot be a callback itself. Inserting one would move those that a
program finds by their index.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from operator import getitem
from typing import Any


class _Replacement:
    def __init__(self, wrapper: Callable[..., Any], original: Callable[..., Any]) -> None:
        self._wrapper = wrapper
        # inspect.signature follows this name.
        self.__wrapped__ = original

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._wrapper(self.__wrapped__, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        """Give a copy the original method. A DataLoader's worker may get the Trainer, and cannot import this module."""
        return getitem, ([self.__wrapped__], 0)


@contextmanager
def wrap_method(owner: Any, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Replace a method, if it exists, with ``wrapper``, which receives the original as its first argument."""
    if not hasattr(owner, name):
        yield
        return

    is_inherited = name not in vars(owner)
    original = getattr(owner, name)
    replacement = _Replacement(wrapper, original)
    setattr(owner, name, replacement)
    try:
        yield
    finally:
        # The program may have replaced the method meanwhile.
        if getattr(owner, name) is replacement:
            if is_inherited:
                # Assigning the bound method would create a reference cycle, which keeps the model in memory.
                delattr(owner, name)
            else:
                setattr(owner, name, original)


class BeginHook:
    """A wrapper of ``on_train_begin`` that calls one function before the program's callbacks, and one after them."""

    def __init__(self, *, before: Callable[[], None] | None = None, after: Callable[[], None] | None = None) -> None:
        self._before = before
        self._after = after
        self._has_run = False

    def __call__(self, on_train_begin: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if self._has_run:
            # After an out-of-memory error, auto_find_batch_size restarts the loop without reloading the weights.
            return on_train_begin(*args, **kwargs)
        self._has_run = True

        if self._before is not None:
            self._before()
        control = on_train_begin(*args, **kwargs)
        if self._after is not None:
            self._after()
        return control
