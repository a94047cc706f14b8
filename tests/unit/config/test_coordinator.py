"""Validation of the ``--coordinator`` options."""

import shlex
import sys
import unittest

from flodl_tw.core.errors import SettingError
from flodl_tw.settings import ControllerSettings

PROGRAM = shlex.quote(sys.executable)


class OptionTests(unittest.TestCase):
    def test_command_is_split_without_expansion(self):
        settings = ControllerSettings.from_options({"coordinator": f"{PROGRAM} 'a b' $HOME ; *"})
        self.assertEqual(settings.run.coordinator.argv, (sys.executable, "a b", "$HOME", ";", "*"))

    def test_defaults_are_two_ranks_and_a_new_salt_per_world(self):
        run = ControllerSettings.from_options({"coordinator": PROGRAM}).run
        self.assertEqual((run.window.min_rank_start, run.one_salt), (2, False))

    def test_invalid_value_is_refused_by_option_name(self):
        for name, value in (
            *(("coordinator", command) for command in ("", "'open", "./missing", __file__, "/")),
            *((name, "1") for name in ("min-rank-start", "target-ranks", "max-ranks")),
            *((name, "tcp:127.0.0.1:1") for name in ("data", "control", "rendezvous")),
            ("coordinator-timeout", "0"),
            ("port", "65531"),
        ):
            with self.subTest(name=name, value=value), self.assertRaisesRegex(SettingError, f"^--{name} "):
                ControllerSettings.from_options({"coordinator": PROGRAM, name: value})

    def test_timeouts_require_a_coordinator(self):
        with self.assertRaisesRegex(SettingError, "^--coordinator-grace "):
            ControllerSettings.from_options({"coordinator-grace": "5"})
