"""Cuts one host of two off under torchrun and under ``launch``. The tests run only with DIFFERENTIAL_TESTS=1.

A case mostly waits, so a test runs all of its jobs at once. FULL=1 adds the rest of the table.
"""

import os
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from itertools import product

from tests.real.outages.jobs import C10D, CONTINUES, STATIC, create_launch_mode, create_torchrun_mode, measure_outage
from tests.real.outages.lab import ALL, CONTROL
from tests.support.full import full_only
from tools.torch_env import NEWEST, python_with

RESTARTS = f"--nnodes=2 --max-restarts=3 {C10D}"
LAUNCHERS = {"torchrun": create_torchrun_mode, "launch": create_launch_mode}
TABLE = list(product((STATIC, RESTARTS), (ALL, CONTROL), (45, 24, 16)))
"""Each case has the launcher's options, the networks that drop, and the length of the outage in seconds."""
QUICK = [(RESTARTS, ALL, 45), (STATIC, CONTROL, 24), (STATIC, ALL, 16)]
MAX_JOBS = 12
MAX_STARTING = 3


@unittest.skipUnless(os.environ.get("DIFFERENTIAL_TESTS") == "1", "set DIFFERENTIAL_TESTS=1 to compare with torchrun")
class OutageTests(unittest.TestCase):
    def assert_jobs_continue(self, cases):
        python = python_with(NEWEST)
        self.assertIsNotNone(python, f"torch {NEWEST} is not installed; run `make torch-env`")
        start_lock = threading.Semaphore(MAX_STARTING)
        with ThreadPoolExecutor(MAX_JOBS) as pool:
            jobs = {
                (launcher, options, networks, secs): pool.submit(
                    measure_outage, python, LAUNCHERS[launcher](options), networks, secs, start_lock
                )
                for (options, networks, secs), launcher in product(cases, LAUNCHERS)
            }
        for case, job in jobs.items():
            with self.subTest(repr(case)):
                outcome, logs = job.result()
                self.assertEqual(outcome, CONTINUES, logs)

    def test_jobs_continue(self):
        self.assert_jobs_continue(QUICK)

    @full_only
    def test_jobs_continue_in_the_other_cases(self):
        self.assert_jobs_continue([case for case in TABLE if case not in QUICK])
