"""The hello replay cache, in memory and on disk."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

from flodl_tw.storage import replay_cache
from flodl_tw.storage.replay_cache import HelloReplayCache
from tests.support.in_memory import InMemoryTestCase

A, B = b"8 bytes.", b"8 others"


class HelloReplayCacheTests(InMemoryTestCase):
    def setUp(self) -> None:
        super().setUp()
        directory = TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.path = Path(directory.name, "hellos")

    def read(self, path: Path | None) -> HelloReplayCache:
        cache = HelloReplayCache(path)
        cache.load()
        return cache

    def test_hello_is_bound_to_first_sender(self) -> None:
        for path in (None, self.path):
            with self.subTest(path=path):
                cache = self.read(path)
                responses = [
                    cache.check_and_record(A, "10.0.0.1"),
                    cache.check_and_record(A, "10.0.0.1"),
                    cache.check_and_record(B, "10.0.0.2"),
                ]
                self.assertEqual(responses, [None, None, None])
                self.assertEqual(
                    [cache.check_and_record(A, "10.0.0.2"), cache.check_and_record(B, "::1")], ["10.0.0.1", "10.0.0.2"]
                )

    def test_cache_survives_restart(self) -> None:
        self.read(self.path).check_and_record(A, "10.0.0.1")
        again = self.read(self.path)
        self.assertEqual(again.check_and_record(A, "10.0.0.2"), "10.0.0.1")
        self.assertIsNone(again.check_and_record(A, "10.0.0.1"))

    def test_load_sees_entries_written_after_construction(self) -> None:
        following = HelloReplayCache(self.path)
        self.read(self.path).check_and_record(A, "10.0.0.1")
        following.load()
        self.assertEqual(following.check_and_record(A, "10.0.0.2"), "10.0.0.1")

    def test_malformed_and_truncated_lines_are_ignored(self) -> None:
        self.path.write_text(f"{A.hex()} 10.0.0.1\nrubbish\n{B.hex()} 10.0.0.")
        cache = self.read(self.path)
        self.assertEqual(cache.check_and_record(A, "::1"), "10.0.0.1")
        self.assertIsNone(cache.check_and_record(B, "10.0.0.2"))

    def test_memory_and_file_have_a_bound(self) -> None:
        with mock.patch.object(replay_cache, "MAX_HELLOS", 4):
            cache = self.read(self.path)
            for number in range(100):
                cache.check_and_record(number.to_bytes(8, "big"), "10.0.0.1")
                self.assertLess(len(self.path.read_text().splitlines()), 8)
            self.assertIsNone(cache.check_and_record(bytes(8), "10.0.0.2"))  # evicted
            self.assertEqual(cache.check_and_record((99).to_bytes(8, "big"), "10.0.0.2"), "10.0.0.1")
            self.assertEqual(self.read(self.path).check_and_record((99).to_bytes(8, "big"), "10.0.0.2"), "10.0.0.1")

    def test_least_recently_used_entry_is_evicted(self) -> None:
        with mock.patch.object(replay_cache, "MAX_HELLOS", 2):
            cache = HelloReplayCache()
            for tag in (A, B, A, b"a third."):
                cache.check_and_record(tag, "10.0.0.1")
            self.assertEqual(cache.check_and_record(A, "10.0.0.2"), "10.0.0.1")

    def test_unusable_file_is_logged_once(self) -> None:
        self.path.mkdir()
        cache = self.read(self.path)
        self.assertIsNone(cache.check_and_record(A, "10.0.0.1"))
        self.assertEqual(cache.check_and_record(A, "10.0.0.2"), "10.0.0.1")
        (line,) = self.lines()
        self.assertIn("cannot be used (Is a directory)", line)
