"""``make torch-env`` without its prerequisites."""

from __future__ import annotations

import contextlib
import io
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from tools import torch_env


class PrerequisiteTests(unittest.TestCase):
    def test_missing_compiler_is_reported_with_status_1(self) -> None:
        with (
            tempfile.TemporaryDirectory(prefix="flodl-tw-") as cache,
            mock.patch.object(torch_env, "CACHE", Path(cache)),
            mock.patch("shutil.which", return_value=None),
            contextlib.redirect_stdout(io.StringIO()) as output,
        ):
            self.assertEqual(torch_env.main(), 1)
            self.assertEqual(list(Path(cache).iterdir()), [])
        for version in torch_env.VERSIONS:
            self.assertRegex(output.getvalue(), f"torch {version}: .*gcc")
