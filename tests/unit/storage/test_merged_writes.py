"""Joins share their file writes."""

from __future__ import annotations

import os
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from twisted.internet.interfaces import IReactorFromThreads
from twisted.internet.testing import MemoryReactorClock
from zope.interface import alsoProvides

from flodl_tw import RunSettings, WindowSettings
from flodl_tw.testing import ClockedController
from flodl_tw.util.io_thread import ThreadedFileIoExecutor


class MergedWriteTests(unittest.TestCase):
    def test_queued_joins_take_one_write_per_file(self) -> None:
        reactor, token = MemoryReactorClock(), bytes(range(16))
        reactor.callFromThread = mock.Mock()
        alsoProvides(reactor, IReactorFromThreads)
        disk = ThreadedFileIoExecutor(reactor)
        with tempfile.TemporaryDirectory() as name, mock.patch("flodl_tw.server.create_io_executor", return_value=disk):
            paths = {"history": Path(name), "said_hellos": Path(name, "hellos"), "event_log": Path(name, "events")}
            controller = ClockedController(RunSettings(window=WindowSettings(target_ranks=99)), token=token, **paths)
            reactor.run()
            for index in range(40):
                controller.dial(token=token).join(host=f"h{index}")
                controller.turn()
            with mock.patch("flodl_tw.logs.appender.os", wraps=os) as system:
                disk.finish()
            controller.server.stopService()
            controller.turn()
        self.assertEqual([call.args[1].count(b"\n") for call in system.write.call_args_list], [40] * 3)
