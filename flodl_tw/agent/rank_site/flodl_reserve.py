"""Keeps most collections, and so the program's finalizers, out of the probe's thread. Must run on Python 3.6."""

import gc

MAX_OBJECTS = 200
"""More than a typical request allocates."""
MARGIN = 20
"""For the objects that the probe allocates between requests."""
_ITEMS = [None] * 24
"""A tuple of these is too long for Python's free lists, and the collector never moves it to an older generation."""


class AllocationReserve:
    """Objects that the probe frees before a request, to make up for those that it is about to allocate.

    A collection runs in the thread that takes the number of allocations, less deallocations, over a threshold.
    """

    def __init__(self) -> None:
        self._objects: "list[object]" = []  # noqa: UP037

    def release(self) -> None:
        self._objects.clear()

    def refill(self) -> None:
        room = gc.get_threshold()[0] - gc.get_count()[0] - MARGIN
        self._objects.extend(map(tuple, [_ITEMS] * min(room, MAX_OBJECTS)))
