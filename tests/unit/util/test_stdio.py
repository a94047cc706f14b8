"""Closed standard file descriptors."""

from __future__ import annotations

import os
import unittest
from unittest import mock

from flodl_tw.util.stdio import open_standard_descriptors


class StandardDescriptors(unittest.TestCase):
    def test_only_closed_descriptors_are_opened_on_devnull(self) -> None:
        for closed in ((), (1,), (0, 1, 2)):

            def fstat(number: int, closed: tuple[int, ...] = closed) -> None:
                if number in closed:
                    raise OSError

            with (
                self.subTest(closed=closed),
                mock.patch("os.fstat", side_effect=fstat),
                mock.patch("os.open") as opened,
            ):
                open_standard_descriptors()
                self.assertEqual(opened.mock_calls, [mock.call(os.devnull, os.O_RDWR)] * len(closed))
