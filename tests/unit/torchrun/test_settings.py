"""Tests for converting torchrun's rendezvous parameters to settings."""

from __future__ import annotations

import os
import socket
import tempfile
import unittest
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

from flodl_tw.core.errors import SettingError
from flodl_tw.core.wire.extensions import Torchrun
from flodl_tw.torchrun.settings import HostSettings, read_settings

TOKEN = "0123456789abcdef" * 2


@dataclass
class Parameters:
    """The rendezvous parameters of ``torchrun --rdzv-endpoint=head``."""

    endpoint: str = "head"
    run_id: str = "none"
    min_nodes: int = 1
    max_nodes: int = 3
    local_addr: str | None = None
    config: dict[str, Any] = field(default_factory=lambda: {"timeout": 900})


class Settings(unittest.TestCase):
    def setUp(self) -> None:
        environ = mock.patch.dict(os.environ)
        environ.start()
        self.addCleanup(environ.stop)
        os.environ.pop("FLODL_JOIN_TOKEN", None)
        self.warnings: list[str] = []

    def read(self, parameters: Parameters, ranks: int | None = 2) -> HostSettings:
        return read_settings(parameters, lambda: ranks, "cu128", self.warnings.append)

    def assert_refused(self, text: str, parameters: Parameters, ranks: int | None = 2) -> None:
        with self.assertRaises(SettingError) as caught:
            self.read(parameters, ranks)
        self.assertIn(text, str(caught.exception))

    def test_defaults(self) -> None:
        settings = self.read(Parameters())
        self.assertEqual(settings.controller, ("head", 29500))
        self.assertEqual(settings.offer, Torchrun(1, 3, 2, "none"))
        self.assertEqual(settings.hello.host, socket.gethostname())
        self.assertEqual(settings.hello.local_devices, bytes([0, 1]))
        self.assertEqual((settings.join_secs, settings.token), (600, None))
        # Without --rdzv-id, a host joins any run.
        self.assertIsNone(settings.hello.run_id)
        self.assertEqual(self.read(Parameters(run_id="job-7")).hello.run_id, "job-7")

    def test_hostname_precedence(self) -> None:
        self.assertEqual(self.read(Parameters(local_addr="10.0.0.7")).hello.host, "10.0.0.7")
        self.assertEqual(self.read(Parameters(local_addr="10.0.0.7", config={"host": "gpu-a"})).hello.host, "gpu-a")

    def test_numbers_accept_strings_and_integers(self) -> None:
        for value in ("5", 5):
            settings = self.read(Parameters(config={"join_timeout": value, "local_devices": value}), None)
            self.assertEqual((settings.join_secs, settings.offer.local_world_size), (5, 5))
        for text in ("", "0", "-1", "1.5", "x" * 200):
            parameters = Parameters(config={"join_timeout": text})
            if text:
                self.assert_refused("--rdzv-conf join_timeout", parameters)
            else:
                self.assertEqual(self.read(parameters).join_secs, 600)

    def test_rank_count_is_required_and_limited(self) -> None:
        self.assert_refused("--rdzv-conf local_devices", Parameters(), None)
        self.assert_refused("--nproc-per-node 257: out of range", Parameters(), 257)

    def test_endpoint_is_required(self) -> None:
        self.assert_refused("--rdzv-endpoint: ''", Parameters(endpoint=""))

    def test_token_sources_and_removal_from_environment(self) -> None:
        os.environ["FLODL_JOIN_TOKEN"] = TOKEN
        self.assertEqual(self.read(Parameters()).token, bytes.fromhex(TOKEN))
        self.assertNotIn("FLODL_JOIN_TOKEN", os.environ)
        with tempfile.TemporaryDirectory() as temporary:
            path = Path(temporary, "token")
            path.touch(mode=0o600)
            path.write_text(TOKEN[::-1])
            settings = self.read(Parameters(config={"token_file": str(path)}))
            self.assertEqual(settings.token, bytes.fromhex(TOKEN[::-1]))
            path.write_text(TOKEN)
            assert settings.read_token is not None
            self.assertEqual(settings.read_token(), bytes.fromhex(TOKEN))
        self.assertNotIn(TOKEN[::-1], repr(settings))
        self.assertNotIn(repr(settings.token), repr(settings))

    def test_inline_token_is_refused(self) -> None:
        parameters = Parameters(config={"token": TOKEN})
        self.assert_refused("token_file=FILE", parameters)
        with self.assertRaises(SettingError) as caught:
            self.read(parameters)
        self.assertNotIn(TOKEN, str(caught.exception))
