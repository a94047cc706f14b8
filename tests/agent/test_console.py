"""Tests for the agent's text and JSON log formats."""

from __future__ import annotations

import json
import unittest

from flodl_tw.agent.console import format_log_line, set_log_format
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.errors import SettingError
from flodl_tw.core.tokens import parse_token

TOKEN = "7e57" * 8


class LogFormatTests(unittest.TestCase):
    def setUp(self) -> None:
        self.addCleanup(set_log_format, OptionReader({}, {}))

    def test_both_formats_include_host(self) -> None:
        self.assertEqual(format_log_line("joined", host="a"), "flodl-tw: a: joined")
        set_log_format(OptionReader({}, {"FLODL_TW_LOG_FORMAT": "json"}))
        line = json.loads(format_log_line("gone\ud800", "error", host="a"))
        self.assertGreater(line.pop("time"), 1e9)
        self.assertEqual(line, {"level": "error", "logger": "flodl-tw", "text": "gone\ud800", "host": "a"})
        self.assertNotIn("host", json.loads(format_log_line("all")))

    def test_both_formats_redact_token(self) -> None:
        parse_token(TOKEN, "a test")
        for name in ("text", "json"):
            set_log_format(OptionReader({"log-format": name}, {}))
            self.assertIn("wrong: (not shown)", format_log_line(f"wrong: {TOKEN}"))

    def test_unknown_format_is_refused(self) -> None:
        with self.assertRaises(SettingError) as caught:
            set_log_format(OptionReader({"log-format": "xml"}, {}))
        self.assertRegex(str(caught.exception), "--log-format 'xml'.*text.*json")
