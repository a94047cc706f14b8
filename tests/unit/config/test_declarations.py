"""The parsers, the help and the reference page agree with the option declarations."""

from __future__ import annotations

import re
import runpy
import shlex
import unittest

from flodl_tw.cli.main import build_parser
from flodl_tw.config.command_options import COMMANDS
from flodl_tw.config.controller_options import CONTROLLER, NAMES
from flodl_tw.tap import Options
from tests.compat.api import run_cli
from tests.support.repository import ROOT

ALL_COMMANDS = {"flodl-controller": CONTROLLER, **COMMANDS}


class DeclarationTests(unittest.TestCase):
    """Properties of every command."""

    def test_reference_page_is_current(self) -> None:
        generator = runpy.run_path(str(ROOT / "docs" / "generate_options.py"))
        self.assertEqual(generator["PAGE"].read_text(), generator["format_page"](), "run make docs")

    def test_defaults_are_valid_values(self) -> None:
        for command in ALL_COMMANDS.values():
            for option in command.options:
                if option.default is not None:
                    self.assertEqual(option.type.parse(option.type.format(option.default)), option.default, option.name)

    def test_help_lists_each_option_once_with_common_options_first(self) -> None:
        for name, command in ALL_COMMANDS.items():
            with self.subTest(name):
                text = str(Options()) if command is CONTROLLER else run_cli(name, "--help")[1]
                listed = re.findall(r"^  (?:-\w, )?--([a-z-]+)", text, re.MULTILINE)
                self.assertEqual(sorted(listed), sorted({"help", *(option.name for option in command.options)}))
                self.assertEqual(listed[: len(command.common)], [option.name for option in command.common])
                self.assertIn(command.example, text)

    def test_examples_parse(self) -> None:
        Options().parseOptions(shlex.split(CONTROLLER.example))
        for name, command in COMMANDS.items():
            argv = shlex.split(command.example.partition(" -- ")[0])
            self.assertEqual(build_parser(name).parse_args([name, *argv]).command, name)

    def test_twistd_accepts_every_declared_option(self) -> None:
        self.assertEqual({name.rstrip("=") for name in Options().longOpt}, NAMES | {"help", "version"})
