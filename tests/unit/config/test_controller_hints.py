"""Hints for common mistakes with a separate controller."""

from __future__ import annotations

import tempfile
import unittest

from flodl_tw.config.controller_options import CONTROLLER
from flodl_tw.config.spelling import suggest_option
from flodl_tw.config.token_file import read_token_file
from flodl_tw.core.errors import SettingError
from flodl_tw.settings import ControllerSettings


class HintTests(unittest.TestCase):
    def test_synonym_suggests_the_controllers_option(self) -> None:
        for typed, meant in (("--host=0.0.0.0", "--interface"), ("--quorum", "--min-rank-start")):
            self.assertEqual(suggest_option([typed], CONTROLLER), f"did you mean {meant}?")

    def test_missing_token_file_is_to_be_copied(self) -> None:
        with tempfile.TemporaryDirectory() as folder, self.assertRaisesRegex(SettingError, "copy the file"):
            read_token_file(f"{folder}/token")

    def test_address_is_a_placeholder_if_only_a_proxy_can_connect(self) -> None:
        settings = ControllerSettings.from_options({"proxy-protocol-from": "127.0.0.1"})
        self.assertEqual(settings.join_endpoint("127.0.0.1", 7), "PROXY_HOST:PROXY_PORT")
        self.assertEqual(settings.join_endpoint("10.0.0.1", 7), "10.0.0.1:7")
