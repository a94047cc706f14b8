"""Compare the controller's store with torch's TCPStore, using real clients."""

from __future__ import annotations

import json
import os
import subprocess
from typing import Any

from flodl_tw.core.wire.messages import WorldFormed
from tests.real.torch.cases import ENVIRON, LONG, Newest, Oldest

CALLS = frozenset(
    {
        *("add", "append", "check", "compare_set", "delete_key", "get", "has_extended_api", "multi_get", "multi_set"),
        *("num_keys", "set", "set_timeout", "wait"),
    }
)
"""Methods that every supported torch version has."""
NEWER_CALLS = frozenset({"barrier", "clone", "list_keys", "queue_len", "queue_pop", "queue_push"})


class StoreCalls:
    calls = CALLS

    def test_every_call_matches_tcpstore(self: Any) -> None:
        controller = self.start("--target-ranks", "1")
        member = self.admit_host(controller, "gpu-a")
        self.assertIsInstance(member.next(), WorldFormed)
        done = subprocess.run(
            self.program("calls.py", str(controller.port)),
            env={**os.environ, **ENVIRON},
            capture_output=True,
            text=True,
            timeout=LONG,
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        reference, actual = map(json.loads, done.stdout.splitlines())
        for (call, expected), (actual_call, result) in zip(reference["results"], actual["results"], strict=True):
            self.assertEqual((actual_call, result), (call, expected))
        # On a recent Python, even the oldest available torch has some of the newer methods.
        self.assertEqual(self.calls - set(reference["called"]), set())
        self.assertEqual(actual, reference)
        self.assertGreater(len(actual["results"]), 300)
        # Each disconnected client is logged.
        for reason in ("not an integer", "over the limit of 8192", "over the limit of 8388608"):
            controller.wait_for_log(reason)


class OldestStoreTests(StoreCalls, Oldest):
    pass


class NewestStoreTests(StoreCalls, Newest):
    calls = CALLS | NEWER_CALLS
