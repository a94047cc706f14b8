"""Decoding and validation of untrusted JSON."""

from __future__ import annotations

import json
import unittest
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from flodl_tw.core.json_fields import MAX_DEPTH, Fields, ShapeError, decode_hex_object, decode_object

SECRET = "31415926535897932384626433832795"

# invalid input, fragment of the error
BROKEN: tuple[tuple[bytes, str], ...] = (
    (b"", "it is not JSON: Expecting value: line 1 column 1 (char 0)"),
    (b"\xff", "it is not UTF-8: send JSON in UTF-8"),
    (b"\xef\xbb\xbf{}", "it is not JSON: Expecting value: line 1 column 1 (char 0)"),
    (b"{}x", "it is not JSON: Extra data: line 1 column 3 (char 2)"),
    (b"[]", "it is not a JSON object"),
    (b"null", "it is not a JSON object"),
    (b'"' + SECRET.encode() + b'"', "it is not a JSON object"),
    (b'{"a":1,"a":1}', "duplicate key 'a'"),
    (b'{"a":[{"b":1,"b":2}]}', "duplicate key 'b'"),
    (
        b'{"' + b"a" * 101 + b'":1,"' + b"a" * 101 + b'":1}',
        f"duplicate key '{'a' * 100}…'",
    ),
    (b'{"a":NaN}', "a number is NaN"),
    (b'{"a":-Infinity}', "a number is NaN"),
    (b'{"a":1e999}', "a number is NaN"),
    (b'{"a":' + SECRET.encode() + b"}", "a number has 32 digits, the limit is 20"),
    (b'{"a":' + b"9" * 60_000 + b"}", "a number has 60000 digits, the limit is 20"),
    (b"[" * 65_536, "it is nested deeper than 64"),
    (b'{"a":' + b"[" * 64 + b"]" * 64 + b"}", "it is nested deeper than 64"),
)


def fields(**values: Any) -> Fields:
    return Fields(values, "the envelope's ")


class DecoderTests(unittest.TestCase):
    def error(self, data: bytes | str) -> str:
        with self.assertRaises(ShapeError) as caught:
            decode_object(data, "it")
        text = str(caught.exception)
        self.assertTrue(text.isprintable(), text)
        self.assertLess(len(text), 200)
        self.assertNotIn(SECRET[:8], text)
        return text

    def test_decode_error_is_one_line_without_values(self) -> None:
        for data, expected in BROKEN:
            with self.subTest(data[:40]):
                self.assertIn(expected, self.error(data))

    def test_values_within_limits_round_trip(self) -> None:
        deep: Any = []
        for _ in range(MAX_DEPTH - 2):
            deep = [deep]
        value = {"ü": "\ud800", "n": None, "i": -(2**63), "u": 2**64 - 1, "f": 1e-7, "o": {"l": [True]}, "deep": deep}
        self.assertEqual(decode_object(json.dumps(value), "it"), value)
        self.assertEqual(decode_object(json.dumps(value).encode(), "it"), value)
        self.assertEqual(decode_hex_object(json.dumps(value).encode().hex(), "it"), value)

    def test_invalid_hex_is_rejected(self) -> None:
        for text in ("7", "xx", "7b 7d", "7b7d\n", "ü"):
            with self.subTest(text), self.assertRaisesRegex(ShapeError, "^it is not hex$"):
                decode_hex_object(text, "it")

    @given(st.recursive(st.none() | st.booleans() | st.floats() | st.integers() | st.text(), st.lists))
    def test_any_json_is_decoded_or_refused(self, value: Any) -> None:
        text = json.dumps({"a": value})
        try:
            self.assertEqual(decode_object(text, "it"), {"a": value})
        except ShapeError as error:
            self.assertTrue(str(error).isprintable())


class FieldsTests(unittest.TestCase):
    def test_list_of_strings_accepts_unicode_but_no_surrogate(self) -> None:
        self.assertEqual(fields(a=["x", "ü"]).get_strs("a"), ("x", "ü"))
        with self.assertRaisesRegex(ShapeError, r"a\[1\]"):
            fields(a=["x", "\ud800"]).get_strs("a")

    def test_each_kind_is_read(self) -> None:
        reader = fields(
            t="ü", w=7, n=0.5, b=True, x="00FF", ts=["a", ""], ws=[3, 1], o={"a": 1}, os=[{"a": 1}, {}], z=None
        )
        self.assertEqual((reader.get_str("t"), reader.get_int("w"), reader.get_int("w", 7, 7)), ("ü", 7, 7))
        self.assertEqual((reader.get_number("n"), reader.get_number("w")), (0.5, 7))
        self.assertEqual((reader.get_bool("b"), reader.get_bool("none")), (True, False))
        self.assertEqual(reader.get_hex("x", 2), b"\0\xff")
        self.assertEqual(
            (reader.get_strs("ts"), reader.get_ints("ws"), reader.get_ints("ws", count=2)), (("a", ""), (3, 1), (3, 1))
        )
        self.assertEqual(reader.get_object("o").get_int("a"), 1)
        self.assertEqual([dict(each.values) for each in reader.get_objects("os")], [{"a": 1}, {}])
        self.assertEqual([reader.get_optional(key, reader.get_int) for key in ("w", "z", "none")], [7, None, None])
        self.assertTrue("z" in reader and "none" not in reader)

    def test_invalid_value_error_has_key_and_limit(self) -> None:
        text, int_error = "it must be a valid Unicode string", "it must be an integer from 1 to 9"
        list_error = "it must be a list of 2 integers from 1 to 9"
        for value, read, expected in (
            (7, Fields.get_str, f" 7: {text}"),
            (None, Fields.get_str, f" null: {text}"),
            ("\ud800", Fields.get_str, f" '\\ud800': {text}"),
            (["a" * 99], Fields.get_str, f" (a list of 1): {text}"),
            ({"a": 1}, Fields.get_str, f" (an object): {text}"),
            *(
                (value, lambda reader, key: reader.get_int(key, 1, 9), f" {formatted}: {int_error}")
                for value, formatted in (
                    (0, "0"),
                    (10, "10"),
                    (True, "true"),
                    (1.0, "1.0"),
                    ("1", "'1'"),
                    (None, "null"),
                )
            ),
            (True, Fields.get_number, " true: it must be a number"),
            ("1", Fields.get_number, " '1': it must be a number"),
            (0, Fields.get_bool, " 0: it must be true or false"),
            (None, Fields.get_bool, " null: it must be true or false"),
            *(
                (value, lambda reader, key: reader.get_hex(key, 2), f" {value!r}: it must be 4 hex digits")
                for value in ("", "000", "00000", "000g", "000\n", "00 0", "٣٣٣٣", 5)
            ),
            ("a", Fields.get_strs, " 'a': it must be a list of strings"),
            (["a", None], Fields.get_strs, f"[1] null: {text}"),
            *(
                (value, lambda reader, key: reader.get_ints(key, 1, 9, count=2), f" {formatted}: {list_error}")
                for value, formatted in (
                    ("1", "'1'"),
                    ([1], "(a list of 1)"),
                    ([1, 2, 3], "(a list of 3)"),
                )
            ),
            ([1, 10], lambda reader, key: reader.get_ints(key, 1, 9), f"[1] 10: {int_error}"),
            ([True, 1], lambda reader, key: reader.get_ints(key, 1, 9), f"[0] true: {int_error}"),
            ([], Fields.get_object, " must be an object"),
            ({}, Fields.get_objects, " (an object): it must be a list of objects"),
            ([{}, 7], Fields.get_objects, "[1] must be an object"),
        ):
            with self.subTest(value=value, right=expected), self.assertRaises(ShapeError) as caught:
                read(fields(key=value), "key")
            self.assertEqual(str(caught.exception), f"the envelope's key{expected}")

    def test_missing_value_is_reported(self) -> None:
        for read, expected in (
            (Fields.get_str, "a valid Unicode string"),
            (Fields.get_int, "an integer from 0 to 999999999999999999"),
            (Fields.get_number, "a number"),
            (Fields.get_strs, "a list of strings"),
            (Fields.get_object, "an object"),
            (Fields.get_objects, "a list of objects"),
        ):
            with self.subTest(expected), self.assertRaises(ShapeError) as caught:
                read(fields(), "key")
            self.assertEqual(str(caught.exception), f"the envelope's key is missing: it must be {expected}")

    def test_nested_error_includes_the_path(self) -> None:
        reader = fields(worker={"ranks": [{"a": 1}, {"a": "x"}]})
        with self.assertRaisesRegex(ShapeError, r"^the envelope's worker\.ranks\[1\]\.a 'x': it must be an integer"):
            [each.get_int("a") for each in reader.get_object("worker").get_objects("ranks")]

    def test_secret_values_are_omitted_from_errors(self) -> None:
        reader = Fields({"salt": SECRET, "many": [SECRET], "o": {"salt": SECRET}}, "its ", include_values=False)
        for read, expected in (
            (lambda: reader.get_int("salt", 1, 9), "its salt must be an integer from 1 to 9"),
            (lambda: reader.get_ints("many", 1, 9), "its many[0] must be an integer from 1 to 9"),
            (lambda: reader.get_object("o").get_bool("salt"), "its o.salt must be true or false"),
            (lambda: reader.get_hex("none", 16), "its none is missing: it must be 32 hex digits"),
        ):
            with self.subTest(expected), self.assertRaises(ShapeError) as caught:
                read()
            self.assertEqual(str(caught.exception), expected)

    def test_unknown_and_missing_keys_are_reported(self) -> None:
        Fields({"a": 1}).check_keys(("a",), ("b",))
        with self.assertRaisesRegex(ShapeError, "unknown key 'c'.* a, b$"):
            Fields({"a": 1, "c": 2}).check_keys(("a",), ("b",))
        with self.assertRaisesRegex(ShapeError, "missing key 'a'.* a$"):
            Fields({"b": 1}).check_keys(("a",), ("b",))
