"""Test suite setup: configure Hypothesis, protect the home, and restore signals that ``&`` or nohup has ignored."""

import atexit
import os
import shutil
import signal
import tempfile
import uuid
from unittest import TestCase

from hypothesis import HealthCheck, settings

from tests.support.backports import enter_context

if not hasattr(TestCase, "enterContext"):
    TestCase.enterContext = enter_context

SCALE = int(os.environ.get("HOSTILE", "1"))
"""Multiplier for generated input. At 1 the examples are the same on every run; ``make fuzz`` raises it."""

# Jobs that inherit this environment must not record themselves in the real home. The first one creates the directory.
os.environ["XDG_STATE_HOME"] = os.path.join(tempfile.gettempdir(), f"flodl-tw-state-{uuid.uuid4()}")
atexit.register(shutil.rmtree, os.environ["XDG_STATE_HOME"], ignore_errors=True)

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
