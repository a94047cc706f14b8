"""The contents of the launcher's own TORCHELASTIC_ERROR_FILE."""

import json
import unittest

from flodl_tw.launch.error_file import format_error_file


def parse(record):
    return json.loads(format_error_file(record, "rank 1 hung", 3, 12.5))


class ErrorFileTests(unittest.TestCase):
    def test_record_gains_the_exit_status(self):
        expected = {"message": {"message": "E", "errorCode": 3}, "other": 1}
        self.assertEqual(parse(b'{"message": {"message": "E"}, "other": 1}'), expected)

    def test_record_with_a_plain_message_is_unchanged(self):
        self.assertEqual(parse(b'{"message": "E", "timestamp": 1}'), {"message": "E", "timestamp": 1})

    def test_cause_replaces_a_missing_or_damaged_record(self):
        message = {"message": "rank 1 hung", "extraInfo": {"py_callstack": "", "timestamp": "12"}, "errorCode": 3}
        for record in (b"", b'{"message": {"mess', b"\xff", b"[]", b"{}", b"[" * 100_000):
            with self.subTest(record[:20]):
                self.assertEqual(parse(record), {"message": message})
