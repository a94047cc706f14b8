"""Listening address and default state directory."""

from __future__ import annotations

import socket
import unittest
from pathlib import Path
from unittest import mock

from flodl_tw.core.errors import SettingError
from flodl_tw.limits import Limits
from flodl_tw.net import sockets
from flodl_tw.storage.state_dir import default_state_dir


class ListenTests(unittest.TestCase):
    def test_ambiguous_interface_error_lists_addresses(self) -> None:
        found = [
            (socket.AF_INET6, socket.SOCK_STREAM, 6, "", ("::1", 0, 0, 0)),
            (socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", 0)),
        ]
        with mock.patch("socket.getaddrinfo", return_value=found), self.assertRaises(SettingError) as caught:
            sockets.listen("both.example", 0, Limits())
        self.assertRegex(str(caught.exception), r"^--interface both\.example: .*::1, 127\.0\.0\.1")


class StateDirTests(unittest.TestCase):
    def test_default_state_dir_precedence(self) -> None:
        for environ, expected in (
            ({"STATE_DIRECTORY": "/a:/b", "XDG_STATE_HOME": "/c"}, Path("/a")),
            ({"XDG_STATE_HOME": "/c"}, Path("/c/flodl-tw")),
            ({"XDG_STATE_HOME": "relative"}, Path.home() / ".local/state/flodl-tw"),
            ({}, Path.home() / ".local/state/flodl-tw"),
        ):
            with self.subTest(environ=environ):
                self.assertEqual(default_state_dir(environ), expected)

    def test_user_without_a_home_is_pointed_to_the_option(self) -> None:
        with mock.patch.object(Path, "home", side_effect=RuntimeError), self.assertRaises(SettingError) as caught:
            default_state_dir({})
        self.assertRegex(str(caught.exception), "--state-dir: .*home.*--token-file")
