"""Tests for the console's levels, topics and formats."""

from __future__ import annotations

import json
import unittest
from unittest import mock

from flodl_tw.agent.console import ROUTINE, Console
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.errors import SettingError
from flodl_tw.core.tokens import parse_token
from tests.support.agent_doubles import Lines

TOKEN = "7e57" * 8


class LogFormatTests(unittest.TestCase):
    def setUp(self) -> None:
        self.lines = Lines()
        self.console = self.lines.create_console("WARNING")

    def test_first_visible_line_on_a_topic_wins(self):
        for text, level in (("hidden", ROUTINE), ("first", "info"), ("second", "error")):
            self.console.show(text, level, topic=("hang", 0))
        self.console.show("next round", topic=("hang", 1))
        self.assertEqual(self.lines.output, ["flodl-tw: first", "flodl-tw: next round"])

    def test_long_line_is_not_wrapped(self):
        self.console.show_block(["failed:", f"  {'word ' * 80}end"], "error")
        self.assertEqual(self.lines.output, [f"flodl-tw: failed:\nflodl-tw:   {'word ' * 80}end"])

    def test_json_keeps_routine_lines(self):
        self.console.read_format(OptionReader({"log-format": "json"}, {}))
        self.console.show("joined", ROUTINE)
        self.assertEqual([json.loads(line)["level"] for line in self.lines.output], ["info"])

    def test_both_formats_include_host(self) -> None:
        self.assertEqual(self.console.format("joined", host="a"), "flodl-tw: a: joined")
        self.console.read_format(OptionReader({}, {"FLODL_TW_LOG_FORMAT": "json"}))
        line = json.loads(self.console.format("gone\ud800", "error", host="a"))
        self.assertGreater(line.pop("time"), 1e9)
        self.assertEqual(line, {"level": "error", "logger": "flodl-tw", "text": "gone\ud800", "host": "a"})
        self.assertNotIn("host", json.loads(self.console.format("all")))

    def test_both_formats_redact_token(self) -> None:
        parse_token(TOKEN, "a test")
        for name in ("text", "json"):
            self.console.read_format(OptionReader({"log-format": name}, {}))
            self.assertIn("wrong: (not shown)", self.console.format(f"wrong: {TOKEN}"))

    def test_unknown_format_is_refused(self) -> None:
        with self.assertRaises(SettingError) as caught:
            self.console.read_format(OptionReader({"log-format": "xml"}, {}))
        self.assertRegex(str(caught.exception), "--log-format 'xml'.*text.*json")


class TerminalTests(unittest.TestCase):
    def show(self, lines, level="error", **environ):
        with mock.patch("sys.stderr", **{"isatty.return_value": True, "fileno.side_effect": OSError}):
            console, output = Console({"TERM": "xterm", **environ}), []
        console.write = output.append
        console.show_block(lines, level)
        return b"".join(output).decode()

    def test_diagnosis_follows_a_blank_line_and_has_a_colored_headline(self):
        for level, style in (("error", "1;31"), ("warn", "1;33"), ("info", "1")):
            expected = f"\n\x1b[0;{style}mflodl-tw: failed:\x1b[0m\n  why\n"
            self.assertEqual(self.show(["failed:", "  why"], level, NO_COLOR=""), expected)

    def test_no_color_keeps_the_blank_line(self):
        self.assertEqual(self.show(["failed:", "  why"], NO_COLOR="1"), "\nflodl-tw: failed:\n  why\n")

    def test_single_line_and_dumb_terminal_are_plain(self):
        self.assertEqual(self.show(["stopping"]), "flodl-tw: stopping\n")
        self.assertEqual(self.show(["failed:", "  why"], TERM="dumb"), "flodl-tw: failed:\nflodl-tw:   why\n")

    def test_details_are_redacted(self):
        parse_token(TOKEN, "a test")
        self.assertNotIn(TOKEN, self.show([f"failed: {TOKEN}", f"  {TOKEN}"]))
