"""The errors that end a command."""

from unittest import TestCase

from flodl_tw.core.errors import UsageError


class UsageErrorTests(TestCase):
    def test_exits_with_2_and_keeps_its_message(self):
        error = UsageError("unknown option")
        self.assertEqual((error.code, str(error)), (2, "unknown option"))
