"""Support for tests that need a real reactor, under both trial and pytest.

Trial waits for the Deferred that a test returns. pytest-twisted runs the reactor in a greenlet, on which the test
blocks. Both use trial's default timeout.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Coroutine
from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial import unittest

UNDER_PYTEST = "PYTEST_VERSION" in os.environ

LIMIT = 120.0
"""Seconds that a test may take."""

ReactorTestCase: Any = unittest.SynchronousTestCase if UNDER_PYTEST else unittest.TestCase


def waits(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., Deferred[None] | None]:
    """Wrap an ``async`` test method of a ``ReactorTestCase``."""

    @functools.wraps(test)
    def run(self: Any) -> Deferred[None] | None:
        done = Deferred.fromCoroutine(test(self))
        if not UNDER_PYTEST:
            return done
        import pytest_twisted
        from twisted.internet import reactor

        pytest_twisted.blockon(done.addTimeout(LIMIT, reactor))
        return None

    return run
