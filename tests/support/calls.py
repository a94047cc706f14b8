"""Measures the cost of code without timing it."""

import sys
from collections.abc import Callable


def count_calls(body: Callable[[], object]) -> int:
    """Count function calls, a measure of cost that does not depend on machine load."""
    count = 0

    def note(frame: object, event: str, argument: object) -> None:
        nonlocal count
        count += event in ("call", "c_call")

    before = sys.getprofile()
    sys.setprofile(note)
    try:
        body()
    finally:
        sys.setprofile(before)
    return count
