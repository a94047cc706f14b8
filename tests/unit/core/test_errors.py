"""The errors that end a command."""

from unittest import TestCase

from flodl_tw.core.errors import SettingError, UsageError, require_utf8


class UsageErrorTests(TestCase):
    def test_exits_with_2_and_keeps_its_message(self):
        error = UsageError("unknown option")
        self.assertEqual((error.code, str(error)), (2, "unknown option"))


class EncodingTests(TestCase):
    def test_other_encodings_are_named(self):
        for encoding in ("utf-16", "utf-16-be", "cp1252"):
            text = "nœud".encode(encoding).decode("utf-8-sig", "replace")
            self.assertRaisesRegex(
                SettingError, "^--hostfile h: it is not UTF-8", require_utf8, text, "--hostfile", "h"
            )
        self.assertIsNone(require_utf8("nœud", "--hostfile"))
