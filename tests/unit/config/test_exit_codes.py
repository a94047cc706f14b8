"""Lists of exit codes."""

from unittest import TestCase

from flodl_tw.config.value_types import ExitCodes, InvalidValueError


class ExitCodesTests(TestCase):
    def test_error_mentions_commas(self):
        self.assertRaisesRegex(InvalidValueError, "with commas", ExitCodes().parse, "2 42")
