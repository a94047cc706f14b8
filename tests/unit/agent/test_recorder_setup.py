"""The variable with which the probe turns on the flight recorder of each build of torch."""

import os
import sys
import tempfile
from pathlib import Path
from unittest import TestCase
from unittest.mock import patch

from flodl_tw.agent.rank_site.flodl_torch_state import enable_recorder

OLD = "TORCH_NCCL_TRACE_BUFFER_SIZE"
NEW = "TORCH_FR_BUFFER_SIZE"


class EnableRecorderTests(TestCase):
    def read_settings(self, version, header=None, **exported):
        """Return the variables that the probe sets for a torch with this version and this FlightRecorder.hpp."""
        site = self.enterContext(tempfile.TemporaryDirectory())
        includes = Path(site, "torch/include/torch/csrc/distributed/c10d")
        includes.mkdir(parents=True)
        Path(site, "torch/version.py").write_text(f"__all__ = ['__version__']\n__version__ = '{version}'\n")
        if header is not None:
            (includes / "FlightRecorder.hpp").write_text(header)

        settings = {}
        with (
            patch.object(sys, "path", [os.path.join(site, "missing"), site]),
            patch.object(os, "environ", exported),
            patch.object(os, "putenv", settings.__setitem__),
        ):
            enable_recorder()
        return settings

    def test_torch_2_6_and_2_7_get_the_older_name(self):
        for version in ("2.6.0+cu124", "2.7.0a0+7c8ec84dab.nv25.03", "2.7.1"):
            self.assertEqual(self.read_settings(version), {OLD: "2000"}, version)

    def test_torch_2_8_to_2_10_get_only_the_newer_name(self):
        for version in ("2.8.0+cu128", "2.9.0a0+50eac811a6.nv25.09", "2.9.1", "2.10.0+rocm7.1"):
            self.assertEqual(self.read_settings(version), {NEW: "2000"}, version)

    def test_builds_that_precede_2_11_may_lack_its_default(self):
        for version in ("2.11.0a0+eb65b36914.nv26.02", "2.11.0.dev20251220+cu128"):
            self.assertEqual(self.read_settings(version), {NEW: "2000"}, version)

    def test_builds_that_precede_2_8_get_the_newer_name_only_if_they_read_it(self):
        for version in ("2.8.0a0+5228986c39.nv25.06", "2.8.0a0+gitba56102", "2.8.0.dev20250601+cu128"):
            self.assertEqual(self.read_settings(version, f'{{"{NEW}", "{OLD}"}}'), {NEW: "2000"}, version)
            self.assertEqual(self.read_settings(version, f'{{"{OLD}"}}'), {OLD: "2000"}, version)
            self.assertEqual(self.read_settings(version), {OLD: "2000"}, version)

    def test_other_releases_keep_their_default(self):
        for version in ("2.1.2", "2.5.1", "2.11.0+cu130", "2.12.0a0+0291f960b6.nv26.04", "2.16.0", "2.60.0", ""):
            self.assertEqual(self.read_settings(version), {}, version)

    def test_exported_size_stands(self):
        for version, name in (("2.7.1", OLD), ("2.8.0a0", OLD), ("2.9.1", OLD), ("2.9.1", NEW), ("2.11.0a0", NEW)):
            self.assertEqual(self.read_settings(version, **{name: "0"}), {}, (version, name))

    def test_name_that_torch_does_not_read_is_ignored(self):
        self.assertEqual(self.read_settings("2.7.1", **{NEW: "2000"}), {OLD: "2000"})
