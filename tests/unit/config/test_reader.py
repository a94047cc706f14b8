"""Tests for option precedence and value types."""

from __future__ import annotations

import unittest
from collections.abc import Callable
from enum import Enum

from flodl_tw.config.command_options import HOST, NPROC, PERSIST, PORT
from flodl_tw.config.option import Option
from flodl_tw.config.reader import OptionReader, SourcedValue, environment_name, get_env
from flodl_tw.config.value_types import FractionalDuration, Signature, enum_type
from flodl_tw.core.errors import SettingError

SECS = Option("secs", FractionalDuration(9), 60.0, "")
SIG = Option("sig", Signature(), None, "")


def read(**options: object) -> OptionReader:
    return OptionReader(options, {})


class OptionTestCase(unittest.TestCase):
    def refused(self, read_value: Callable[[], object]) -> str:
        with self.assertRaises(SettingError) as caught:
            read_value()
        return str(caught.exception)


class SourceTests(OptionTestCase):
    def test_precedence_and_error_source(self) -> None:
        location = "--fdl-yml fdl.yml: join.nproc (line 3)"
        file = {"nproc": SourcedValue("0", location)}
        for options, environ, text, source, is_from_file in (
            ({}, {}, "0", location, True),
            ({"nproc": None}, {"FLODL_TW_NPROC": ""}, "0", location, True),
            ({}, {"FLODL_TW_NPROC": "-1"}, "-1", "FLODL_TW_NPROC", False),
            ({"nproc": "x"}, {"FLODL_TW_NPROC": "-1"}, "x", "--nproc", False),
            ({"nproc": ""}, {}, "", "--nproc", False),
        ):
            with self.subTest(options=options, environ=environ):
                reader = OptionReader(options, environ).with_file(file)
                self.assertEqual(reader.source(NPROC), source)
                self.assertIs(reader.is_from_file(NPROC), is_from_file)
                error = f"{source} {text!r}: expected an integer from 1 to 256;"
                self.assertIn(error, self.refused(lambda reader=reader: reader[NPROC]))
        self.assertIsNone(OptionReader({}, {}, file)[HOST])

    def test_boolean_variable_overrides_file(self) -> None:
        for text, file_value, expected in (("0", "1", False), ("1", "0", True), ("", "1", True), ("", "0", False)):
            with self.subTest(text, file=file_value):
                file = {"persist": SourcedValue(file_value, "fdl.yml")}
                self.assertIs(OptionReader({}, {"FLODL_TW_PERSIST": text}, file)[PERSIST], expected)

    def test_environment_options_can_be_disabled(self) -> None:
        reader = OptionReader({}, {"FLODL_TW_PORT": "1", "FLODL_JOIN_TOKEN": "x"}, variables=False)
        self.assertEqual((reader.get(PORT, None), reader.get_env("FLODL_JOIN_TOKEN")), (None, "x"))

    def test_positional_ignores_environment_and_file(self) -> None:
        reader = OptionReader({}, {"FLODL_TW_CONTROLLER": "a:1"}, {"controller": SourcedValue("b:1", "fdl.yml")})
        self.assertIsNone(reader.get_endpoint("controller"))
        self.assertEqual(read(controller="c:1").get_endpoint("controller"), ("c", 1))
        page = {"address": "https://c:1/", "tls-pin": "ab"}
        self.assertEqual(read(**page).get_endpoint("address"), ("c", 1))
        with self.assertRaisesRegex(SettingError, "--tls-pin or --tls-ca"):
            read(address="https://c:1").get_endpoint("address")

    def test_variable_names_and_empty_values(self) -> None:
        self.assertEqual(environment_name("stop-grace"), "FLODL_TW_STOP_GRACE")
        self.assertEqual(environment_name("host"), "FLODL_TW_HOST")
        for environ, text in (({}, None), ({"A": ""}, None), ({"A": " "}, " "), ({"A": "0"}, "0")):
            self.assertEqual(get_env(environ, "A"), text)
            self.assertEqual(OptionReader({}, environ).get_env("A"), text)


class TypeTests(OptionTestCase):
    def test_integer_limits(self) -> None:
        self.assertIsNone(read()[NPROC])
        self.assertEqual(read().get(NPROC, 7), 7)
        for value in ("256", 256):
            self.assertEqual(read(nproc=value)[NPROC], 256)
        for text in ("0", "257", "-1", "1.5", "", "１", "9" * 30):
            with self.subTest(text):
                self.assertIn(
                    f"--nproc {text!r}: expected an integer from 1 to 256;",
                    self.refused(lambda text=text: read(nproc=text)[NPROC]),
                )

    def test_decimal_formats(self) -> None:
        for value, expected in (("0", 0.0), (".5", 0.5), ("1e-7", 1e-7), ("9.", 9.0), (0.25, 0.25), (3, 3.0)):
            self.assertEqual(read(secs=value)[SECS], expected)
        self.assertEqual(read()[SECS], 60.0)
        for text in ("", "nan", "inf", "1_0", "-1", "9.5", "0x1", "1x"):
            with self.subTest(text):
                line = self.refused(lambda text=text: read(secs=text)[SECS])
                self.assertIn(f"--secs {text!r}: expected a number from 0 to 9;", line)

    def test_boolean_spellings(self) -> None:
        for value, expected in (
            *(("1", True), ("TRUE", True), ("yes", True), (True, True), (1, True)),
            *(("0", False), ("False", False), ("no", False), (False, False), (0, False), (None, False)),
        ):
            with self.subTest(value):
                self.assertIs(read(persist=value)[PERSIST], expected)
        self.assertIn(
            "FLODL_TW_PERSIST 'Maybe': the choices are 1 and 0;",
            self.refused(lambda: OptionReader({}, {"FLODL_TW_PERSIST": "Maybe"})[PERSIST]),
        )

    def test_enum_choices(self) -> None:
        class Colour(Enum):
            RED = "red"
            BLUE = "blue"

        colour = Option("colour", enum_type(Colour), Colour.BLUE, "")
        for value, expected in ((None, Colour.BLUE), ("red", Colour.RED)):
            self.assertIs(read(colour=value)[colour], expected)
        self.assertIn("--colour 'rose': the choices are red, blue;", self.refused(lambda: read(colour="rose")[colour]))

    def test_signature_parsing_and_error_truncation(self) -> None:
        self.assertEqual(read(sig="aB" * 32)[SIG], b"\xab" * 32)
        self.assertIsNone(read()[SIG])
        self.assertIn(
            f"--sig '{'x' * 100}…': a signature is 64 hex digits", self.refused(lambda: read(sig="x" * 500)[SIG])
        )

    def test_string_must_be_utf8(self) -> None:
        self.assertEqual((read(host="ü")[HOST], read()[HOST]), ("ü", None))
        self.assertIn("--host '\\udcff': not valid UTF-8", self.refused(lambda: read(host="\udcff")[HOST]))
