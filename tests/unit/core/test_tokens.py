"""Token parsing, reloading and redaction."""

from __future__ import annotations

import ctypes
import os
import unittest
from unittest import mock

from flodl_tw.core.errors import SettingError
from flodl_tw.core.tokens import (
    ReloadableToken,
    erase_secret_variable,
    format_path,
    parse_token,
    redact_token_like,
    reject_token_argument,
)

TOKEN = "00112233445566778899aabbccddeeff"


class ParseTests(unittest.TestCase):
    def test_whitespace_and_uppercase_are_accepted(self) -> None:
        for text in (TOKEN, TOKEN.upper(), f" {TOKEN}\r\n"):
            self.assertEqual(parse_token(text, "x"), bytes.fromhex(TOKEN))

    def test_invalid_token_error_shows_only_its_length(self) -> None:
        for text, source, error in (
            ("", "FILE", "0 characters;.*flodl-tw token$"),
            (TOKEN[1:], "FILE", "31 characters;"),
            ("g" + TOKEN[1:], "FILE", "32 characters, .*hex"),
            (TOKEN + "0", "FLODL_JOIN_TOKEN", "33 characters;.*unset"),
        ):
            with self.subTest(error), self.assertRaises(SettingError) as caught:
                parse_token(text, source)
            self.assertRegex(str(caught.exception), f"^{source} .*32 hex digits.* {error}")
            self.assertNotIn(TOKEN[1:9], str(caught.exception))


class ReloadableTokenTests(unittest.TestCase):
    def test_invalid_file_keeps_the_token_and_warns_once(self) -> None:
        text, warnings = TOKEN, list[str]()
        token = ReloadableToken(bytes(16), lambda: parse_token(text, "FILE"))
        self.assertEqual(token.get(warnings.append), bytes.fromhex(TOKEN))
        for text in ("", "", TOKEN[::-1], ""):
            kept = bytes.fromhex(text) or token.token
            self.assertEqual(token.get(warnings.append), kept)
        self.assertEqual(len(warnings), 2)
        self.assertIn("got 0 characters", warnings[0])
        self.assertTrue(warnings[0].endswith("previous token"))

    def test_token_without_a_file_is_constant(self) -> None:
        self.assertEqual(ReloadableToken(bytes(16), None).get(print), bytes(16))


class RedactionTests(unittest.TestCase):
    def test_long_hex_strings_are_redacted(self) -> None:
        self.assertEqual(redact_token_like(f"a {TOKEN} b"), "a (not shown) b")
        self.assertEqual(redact_token_like(TOKEN[:24]), "(not shown)")
        self.assertEqual(redact_token_like(TOKEN[:23]), TOKEN[:23])

    def test_token_passed_as_a_path_is_redacted(self) -> None:
        for path, formatted in ((TOKEN, "(not shown)"), (f"/a/{TOKEN}", f"/a/{TOKEN}"), ("a\nb", "'a\\nb'")):
            self.assertEqual(format_path(path), formatted)

    def test_token_as_an_argument_is_refused_and_not_shown(self) -> None:
        reject_token_argument(("--token-file", "x", "--tokens"))
        for argv in (("--token", TOKEN), ("a", f"--token={TOKEN}")):
            with self.assertRaises(SettingError) as caught:
                reject_token_argument(argv)
            self.assertNotIn(TOKEN, str(caught.exception))
            self.assertIn("use --token-file or FLODL_JOIN_TOKEN", str(caught.exception))


class EraseSecretTests(unittest.TestCase):
    def test_variable_is_removed_and_overwritten(self) -> None:
        os.environ["FLODL_SECRET"] = "ab" * 16
        find = ctypes.CDLL(None).getenv
        find.restype = ctypes.c_void_p
        index = find(b"FLODL_SECRET")
        with mock.patch.object(os, "unsetenv"):
            # After a real unsetenv, libc could reuse the memory.
            erase_secret_variable("FLODL_SECRET")
        self.assertNotIn("FLODL_SECRET", os.environ)
        self.assertEqual(ctypes.string_at(index), b"x" * 32)
        os.unsetenv("FLODL_SECRET")

    def test_missing_variable_is_ignored(self) -> None:
        erase_secret_variable("FLODL_NO_SUCH_SECRET")
        os.environ["FLODL_SECRET"] = "ab" * 16
        os.unsetenv("FLODL_SECRET")
        erase_secret_variable("FLODL_SECRET")
        self.assertNotIn("FLODL_SECRET", os.environ)


class MissingCtypesTests(unittest.TestCase):
    def test_secret_that_cannot_be_hidden_is_refused(self):
        with mock.patch.dict("sys.modules", ctypes=None), mock.patch.dict("os.environ", SECRET="value"):
            self.assertRaisesRegex(SettingError, "ctypes.*--token-file", erase_secret_variable, "SECRET")
