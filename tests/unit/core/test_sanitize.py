"""Sanitizing untrusted text for display."""

from __future__ import annotations

import unittest

from flodl_tw.core.sanitize import (
    MAX_TEXT_BYTES,
    MAX_VALUE_CHARS,
    format_value,
    is_too_long,
    make_printable,
    quote_name,
    truncate,
)

LONG = "x" * 1000
TRUNCATED = "x" * MAX_VALUE_CHARS + "…"


class LogTextTests(unittest.TestCase):
    def test_value_is_shown_short_and_on_one_line(self) -> None:
        for value, text in (
            ("a\nb", r"'a\nb'"),
            ("x" * MAX_VALUE_CHARS, f"'{'x' * MAX_VALUE_CHARS}'"),
            (LONG, f"'{TRUNCATED}'"),
            ([LONG, LONG], "(a list of 2)"),
            ({LONG: LONG}, "(an object)"),
            (None, "null"),
            (1.5, "1.5"),
            (True, "true"),
        ):
            self.assertEqual(format_value(value), text)

    def test_name_is_truncated_only_over_the_limit(self) -> None:
        complete = "x" * MAX_TEXT_BYTES
        self.assertEqual(quote_name(complete), f"'{complete}'")
        self.assertEqual(quote_name(complete + "x"), f"'{TRUNCATED}'")
        self.assertEqual(quote_name("\x1b"), r"'\x1b'")

    def test_limit_of_a_name_is_in_bytes(self) -> None:
        for text, over in (("x" * 255, False), ("x" * 256, True), ("ü" * 127, False), ("ü" * 128, True)):
            self.assertIs(is_too_long(text), over)

    def test_unprintable_characters_are_escaped(self) -> None:
        self.assertEqual(make_printable("a 'ü'"), "a 'ü'")
        self.assertEqual(make_printable("\x1b[2J\u202e"), r"\x1b[2J\u202e")
        self.assertEqual(make_printable("\n" * 9, 5), r"\n\n…")

    def test_truncate_adds_an_ellipsis(self) -> None:
        self.assertEqual([truncate("abcd", limit) for limit in (5, 4, 3)], ["abcd", "abcd", "ab…"])
