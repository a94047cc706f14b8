"""The package's lazy exports."""

import unittest

import flodl_tw


class ExportTests(unittest.TestCase):
    def test_every_export_resolves_to_its_class(self) -> None:
        self.assertEqual([getattr(flodl_tw, name).__name__ for name in flodl_tw.__all__], flodl_tw.__all__)
