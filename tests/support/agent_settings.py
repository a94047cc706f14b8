"""Base classes for tests of the agent's options and configuration file."""

from __future__ import annotations

import sys
import tempfile
import unittest
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from flodl_tw.agent.settings import AgentSettings, read_agent_settings
from flodl_tw.config.join_block import JoinFile, read_join_file
from flodl_tw.config.reader import OptionReader
from flodl_tw.core.errors import SettingError

TOKEN = "00112233445566778899aabbccddeeff"
OTHER = "ffeeddccbbaa99887766554433221100"


class SettingsTestCase(unittest.TestCase):
    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temporary.cleanup)
        self.directory = Path(temporary.name)

    def parse(
        self, options: Mapping[str, Any] | None = None, environ: Mapping[str, str] | None = None, **more: Any
    ) -> tuple[AgentSettings, list[str]]:
        values = {"controller": "10.0.0.100", **(options or {})}
        return read_agent_settings(OptionReader(values, environ or {}), more.pop("program", [sys.executable]), **more)

    def settings(
        self, options: Mapping[str, Any] | None = None, environ: Mapping[str, str] | None = None, **more: Any
    ) -> AgentSettings:
        return self.parse(options, environ, **more)[0]

    def refused(
        self, options: Mapping[str, Any] | None = None, environ: Mapping[str, str] | None = None, **more: Any
    ) -> str:
        with self.assertRaises(SettingError) as caught:
            self.parse(options, environ, **more)
        line = str(caught.exception)
        self.assertNotIn("\n", line)
        return line

    def assert_contains(self, text: str, *parts: str) -> None:
        for part in parts:
            self.assertIn(part, text)

    def file(self, text: str, mode: int = 0o600) -> str:
        path = self.directory / "token"
        path.write_text(text)
        path.chmod(mode)
        return str(path)


class FileTestCase(SettingsTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.path = self.directory / "fdl.yml"

    def read(self, content: str | bytes, option: str = "--fdl-yml") -> JoinFile:
        self.path.write_bytes(content if isinstance(content, bytes) else content.encode())
        return read_join_file(str(self.path), option)

    def read_settings(
        self, content: str, options: dict[str, Any] | None = None, environ: dict[str, str] | None = None
    ) -> AgentSettings:
        file = self.read(content)
        return read_agent_settings(OptionReader(options or {}, environ or {}), [sys.executable], file=file)[0]

    def get_error(self, content: str | bytes, **more: Any) -> str:
        """Return the error message with the temporary directory removed."""
        with self.assertRaises(SettingError) as caught:
            self.read_settings(content, **more) if isinstance(content, str) else self.read(content)
        text = str(caught.exception)
        self.assertTrue(text.isprintable(), text)
        return text.replace(f"{self.directory}/", "")
