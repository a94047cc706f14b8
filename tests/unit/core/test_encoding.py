"""Tests for encoding detection."""

import unittest

from flodl_tw.core.encoding import detect_encoding


class EncodingTests(unittest.TestCase):
    def test_byte_order_mark_is_removed(self) -> None:
        for raw in (b"a", b"\xef\xbb\xbfa", b"\xff\xfea\0", b"\xfe\xff\0a"):
            self.assertEqual(raw.decode(detect_encoding(raw)), "a")
