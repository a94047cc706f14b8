"""A state directory that disappears and returns."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from twisted.internet.task import Clock

from flodl_tw.core.errors import SettingError
from flodl_tw.storage.replay_cache import HelloReplayCache
from flodl_tw.storage.state_dir import lock_state_dir, state_dir_path
from flodl_tw.storage.state_watcher import POLL_SECS, StateDirWatcher
from flodl_tw.util.io_thread import FileIoExecutor
from tests.support.in_memory import InMemoryTestCase


class RecoveryTests(InMemoryTestCase):
    def test_state_dir_is_locked_and_used_when_its_parent_returns(self) -> None:
        base = Path(tempfile.mkdtemp(), "mount")
        self.addCleanup(shutil.rmtree, base.parent)
        directory, clock = state_dir_path(base, 1), Clock()
        cache = HelloReplayCache(directory / "hellos")
        for service in (cache, StateDirWatcher(clock, FileIoExecutor(), directory, has_history=True)):
            service.startService()
            self.addCleanup(service.stopService)
        clock.pump([POLL_SECS] * 3)
        self.line("is missing")
        base.mkdir()
        clock.pump([POLL_SECS] * 3)
        self.line("in use again")
        self.assertTrue((directory / "runs").is_dir())
        self.assertRaises(SettingError, lock_state_dir, base, 1)
        cache.check_and_record(b"\1", "10.0.0.1")
        self.assertEqual((directory / "hellos").read_text(), "01 10.0.0.1\n")
