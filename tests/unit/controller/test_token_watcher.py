"""A token file that changes while a controller runs."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

from flodl_tw.controller.token_watcher import POLL_SECS, TokenWatcher, load_file_token
from flodl_tw.core.wire.messages import Accept
from flodl_tw.testing import ClockedController, make_hello
from tests.support.in_memory import TOKEN, InMemoryTestCase, window

NEW = bytes(range(16))


class TokenWatcherTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        directory = TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path = Path(directory.name, "token")
        self.write(TOKEN.hex())
        self.harness = ClockedController(window(target_ranks=8), token=TOKEN)
        self.source = TokenWatcher(self.harness.clock, self.harness.controller, str(self.path), load_file_token)
        self.source.startService()
        self.addCleanup(self.source.stopService)

    def write(self, text: str) -> None:
        """Replace the file atomically, like a mounted Kubernetes secret."""
        part = self.path.with_suffix(".new")
        part.write_text(text)
        part.chmod(0o600)
        part.replace(self.path)

    def joins(self, token: bytes, host: str) -> bool:
        peer = self.harness.dial(token=token)
        peer.send(peer.talk.hello(make_hello(host)))
        return [type(response) for response in peer.messages()] == [Accept]

    def test_changed_token_is_reloaded(self) -> None:
        self.write(NEW.hex())
        self.assertTrue(self.joins(TOKEN, "a"))
        self.harness.clock.advance(POLL_SECS)
        self.assertEqual((self.joins(TOKEN, "b"), self.joins(NEW, "c")), (False, True))
        self.line("reloaded", str(self.path))

    def test_partial_file_keeps_the_token_and_logs_once(self) -> None:
        self.write(NEW.hex()[:7])
        for _ in range(5):
            self.harness.clock.advance(POLL_SECS)
        self.line("keeping")
        self.assertTrue(self.joins(TOKEN, "a"))
        self.write(NEW.hex())
        self.harness.clock.advance(POLL_SECS)
        self.assertTrue(self.joins(NEW, "b"))

    def test_deleted_file_is_reloaded_when_recreated(self) -> None:
        self.path.unlink()
        self.harness.clock.advance(POLL_SECS)
        self.line("No such file", "keeping")
        self.write(NEW.hex())
        self.harness.clock.advance(POLL_SECS)
        self.assertTrue(self.joins(NEW, "a"))
