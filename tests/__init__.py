"""Test suite setup for both pytest and trial: replace the machine's settings, and configure Hypothesis."""

import os
from unittest import TestCase

from hypothesis import HealthCheck, settings

from tests.support.backports import enter_context
from tests.support.machine import prepare_process

if not hasattr(TestCase, "enterContext"):
    TestCase.enterContext = enter_context

SCALE = int(os.environ.get("HOSTILE", "1"))
"""Multiplier for generated input. At 1 the examples are the same on every run; ``make fuzz`` raises it."""

prepare_process()

settings.register_profile(
    "any machine",
    deadline=None,
    database=None,
    derandomize=SCALE == 1,
    max_examples=50 * SCALE,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("any machine")
