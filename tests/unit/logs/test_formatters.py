"""JSON log format and token redaction."""

from __future__ import annotations

import json
from typing import Any

from twisted.logger import Logger, LogLevel

from flodl_tw.core.tokens import parse_token
from flodl_tw.logs.observers import format_json, format_text, format_twisted_json
from flodl_tw.testing import ClockedController, make_hello
from tests.support.in_memory import TOKEN, InMemoryTestCase, join_hosts, window

HEAD = ["time", "level", "logger", "text"]


class LogFormatTests(InMemoryTestCase):
    def written(self) -> list[dict[str, Any]]:
        """Return and clear the records at info level or above."""
        lines = "".join(format_json(event) or "" for event in self.events if event["log_level"] >= LogLevel.info)
        self.clear_log()
        return [json.loads(line) for line in lines.splitlines()]

    def test_batched_joins_have_one_json_line_each(self) -> None:
        harness = ClockedController(window(target_ranks=3))
        self.written()
        join_hosts(harness, 2)
        harness.turn()
        self.assertEqual(len(self.lines()), 1)
        joined = self.written()
        self.assertEqual(
            [(line["event"], line["host"], line["ranks"]) for line in joined],
            [
                ("host-joined", "h0", [0]),
                ("host-joined", "h1", [1]),
            ],
        )
        for line, event in zip(joined, harness.controller.journal.since(1) or [], strict=True):
            self.assertEqual(list(line)[:4], HEAD)
            self.assertEqual({key: line[key] for key in line if key != "logger"}, event.as_json())

    def test_plain_records_have_common_keys(self) -> None:
        log = Logger("somebody")
        log.warn("two\nlines, and {what}", what="ü")
        try:
            raise ValueError("wrong")
        except ValueError:
            log.failure("it broke")
        self.flushLoggedErrors(ValueError)
        warning, failure = self.written()
        self.assertEqual([*warning], HEAD)
        self.assertEqual((warning["level"], warning["logger"]), ("warn", "somebody"))
        self.assertEqual(warning["text"], "two\nlines, and ü")
        self.assertEqual(failure["level"], "critical")
        self.assertIn("it broke\nTraceback", failure["text"])
        self.assertIn("ValueError: wrong", failure["text"])

    def test_token_is_redacted_in_every_format(self) -> None:
        token = parse_token(TOKEN.hex(), "a test")
        harness = ClockedController(window(), token=token)
        harness.dial(token=token).join(make_hello(f"box-{TOKEN.hex().upper()}"))
        harness.turn()
        for write in (format_text, format_json, format_twisted_json):
            text = "".join(write(event) or "" for event in self.events)
            self.assertIn("box-(not shown)", text)
            self.assertNotIn(TOKEN.hex(), text.lower())
