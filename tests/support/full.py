"""The switch ``FULL=1``, which adds the slow cases of every suite. Ordinary CI leaves them out."""

import os
import unittest

IS_FULL = os.environ.get("FULL") == "1"


def full_only(test):
    """Skip a test or a class of tests without ``FULL=1``."""
    test.is_full_only = True
    return unittest.skipUnless(IS_FULL, "this test is slow; set FULL=1 to run it")(test)
