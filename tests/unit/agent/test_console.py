"""Tests for the console's levels, topics and formats."""

from __future__ import annotations

import json
import unittest

from flodl_tw.agent.console import ROUTINE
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

    def test_long_path_keeps_its_indentation(self):
        self.console.show_block([f"  {'/a' * 80}:1 in f"])
        self.assertEqual("\n".join(self.lines.output), f"flodl-tw:   {'/a' * 80}:1\nflodl-tw:     in f")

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
