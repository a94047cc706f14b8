"""Deselects this suite's slow tests without ``FULL=1``.

Skipping them instead would make xdist give some workers two of the other tests, and others none.
"""

from pathlib import Path

from tests.support.full import IS_FULL


def is_slow_outage_test(item):
    # The hook also receives the tests of other directories.
    if item.path.parent != Path(__file__).parent:
        return False
    return hasattr(item.function, "is_full_only") or hasattr(item.cls, "is_full_only")


def pytest_collection_modifyitems(config, items):
    if not IS_FULL:
        config.hook.pytest_deselected(items=[item for item in items if is_slow_outage_test(item)])
        items[:] = [item for item in items if not is_slow_outage_test(item)]
