"""Tests for terminal colors and in-place redrawing."""

from __future__ import annotations

import io
import os
import re
import unittest
from unittest import mock

from flodl_tw.cli.screen import BOLD, GREEN, RED, Screen, choose_colorizer, colorize
from flodl_tw.cli.status_text import format_headline, format_table
from flodl_tw.config.reader import OptionReader

XTERM = {"TERM": "xterm"}


class Terminal(io.StringIO):
    def __init__(self, *, terminal: bool = True) -> None:
        super().__init__()
        self._terminal = terminal
        self.size = os.terminal_size((40, 6))

    def isatty(self) -> bool:
        return self._terminal

    def fileno(self) -> int:
        return 1

    def take_output(self) -> str:
        text = self.getvalue()
        self.seek(0)
        self.truncate()
        return text


class ColorTests(unittest.TestCase):
    def test_color_requires_terminal_and_can_be_disabled(self) -> None:
        for environ, options, terminal, has_color in (
            (XTERM, {}, True, True),
            (XTERM, {}, False, False),
            (XTERM, {"no-color": True}, True, False),
            ({**XTERM, "NO_COLOR": "1"}, {}, True, False),
            ({**XTERM, "NO_COLOR": ""}, {}, True, True),
            ({"TERM": "dumb"}, {}, True, False),
            ({}, {}, True, False),
        ):
            with self.subTest(environ=environ, options=options, terminal=terminal):
                paint = choose_colorizer(Terminal(terminal=terminal), OptionReader(options, environ))
                self.assertEqual(paint is colorize, has_color)

    def test_headline_omits_the_missing_reason_of_an_abort(self):
        self.assertEqual(
            format_headline("a:1", "aborted", "no reason given"), "The run at a:1 was aborted by the operator."
        )

    def test_headline_colors_the_phase(self) -> None:
        for phase, word, color in (("done", "succeeded", GREEN), ("failed", "failed", RED)):
            line = format_headline("ctl:29500", phase, "reason")
            self.assertEqual(colorize(line), line.replace(word, f"\x1b[{color}m{word}\x1b[0m"))

    def test_row_color_depends_on_state_not_text(self) -> None:
        lines = format_table([("a", "b"), ("c", "lost"), ("d", "in")], ["in", "lost"])
        self.assertEqual(
            list(map(colorize, lines)), [f"\x1b[{BOLD}ma  b\x1b[0m", "c  lost", f"\x1b[{RED}md  in\x1b[0m"]
        )


class ScreenTests(unittest.TestCase):
    def setUp(self) -> None:
        self.out = Terminal()
        patched = mock.patch("os.get_terminal_size", side_effect=lambda fd: self.out.size)
        patched.start()
        self.addCleanup(patched.stop)
        self.screen = Screen(self.out, str)

    def draw(self, *lines: str) -> list[str]:
        self.screen.draw(lines)
        text = self.out.take_output().lstrip("\n")
        found = re.fullmatch(r"\x1b\[H\x1b\[\?7l(.*)\x1b\[\?7h\x1b\[J", text, re.DOTALL)
        assert found is not None, text
        return found[1].split("\x1b[K\n")[:-1]

    def test_only_first_draw_scrolls(self) -> None:
        self.screen.draw(["a"])
        self.assertTrue(self.out.take_output().startswith("\n\n\n\n\n\x1b[H"))
        self.screen.draw(["b"])
        self.assertTrue(self.out.take_output().startswith("\x1b[H"))

    def test_adapts_to_terminal_size(self) -> None:
        lines = [f"{number}  row" for number in range(9)]
        self.assertEqual(self.draw(*lines), [*lines[:4], "… 5 more lines: enlarge the window"])
        self.out.size = os.terminal_size((40, 10))
        self.assertEqual(self.draw(*lines), lines)

    def test_wrapped_line_keeps_its_color(self) -> None:
        self.screen = Screen(self.out, colorize)
        first, _ = self.draw(format_headline("ctl:1", "failed", "word " * 6))
        self.assertIn(f"\x1b[{RED}mfailed\x1b[0m", first)

    def test_sentences_wrap_but_rows_do_not(self) -> None:
        (row,) = format_table([("gpu-a", "0-7", "8 x NVIDIA H100 (80GB, sm_90)", "cu128")], [])
        self.assertEqual(
            self.draw("The run is waiting: 2 ranks short of quorum 16.", "", row),
            ["The run is waiting: 2 ranks short of", "    quorum 16.", "", row],
        )
