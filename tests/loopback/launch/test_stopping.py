"""The starred rows of tests/support/stopping/table.py."""

from tests.support.stopping.checks import StoppingTestCase, add_rows


class StoppingTests(StoppingTestCase):
    pass


add_rows(StoppingTests, is_quick=True)
