"""Test suite setup: configure Hypothesis, and restore signals that ``&`` or nohup has ignored."""

import os
import signal
from unittest import TestCase

from hypothesis import HealthCheck, settings

from tests.backports import enter_context

if not hasattr(TestCase, "enterContext"):
    TestCase.enterContext = enter_context

SCALE = int(os.environ.get("HOSTILE", "1"))
"""Multiplier for generated input. At 1 the examples are the same on every run; ``make fuzz`` raises it."""

settings.register_profile(
    "any machine",
    deadline=None,
    database=None,
    derandomize=SCALE == 1,
    max_examples=50 * SCALE,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("any machine")

for number, handler in (
    (signal.SIGHUP, signal.SIG_DFL),
    (signal.SIGINT, signal.default_int_handler),
    (signal.SIGQUIT, signal.SIG_DFL),
):
    if signal.getsignal(number) is signal.SIG_IGN:
        # Ignored signals are inherited by every child.
        signal.signal(number, handler)
