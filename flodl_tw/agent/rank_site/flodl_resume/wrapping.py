"""Wraps the methods of one object, such as Trainer's callback handler, during a training.

Code that must run before the program's callbacks cannot be a callback itself. Inserting one would move those that a
program finds by their index.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any


@contextmanager
def wrap_method(handler: Any, name: str, wrapper: Callable[..., Any]) -> Iterator[None]:
    """Replace a method with ``wrapper``, which receives the original as its first argument."""
    is_inherited = name not in vars(handler)
    original = getattr(handler, name)
    replacement = partial(wrapper, original)
    setattr(handler, name, replacement)
    try:
        yield
    finally:
        # The program may have replaced the method meanwhile.
        if getattr(handler, name) is replacement:
            if is_inherited:
                # Assigning the bound method would create a reference cycle, which keeps the model in memory.
                delattr(handler, name)
            else:
                setattr(handler, name, original)
