"""The controller does not trust the call path that a host sends."""

import json
import unittest

from flodl_tw.core.frames import MAX_STACK_FRAMES
from flodl_tw.core.wire.extensions import RankLocation, decode_extension


class CallPathTests(unittest.TestCase):
    def test_path_is_bounded_and_loses_its_string_literals(self):
        location = {"round": 0, "rank": 0, "function": "f", "file": "a.py", "line": 1, "is_waiting": True}
        payload = json.dumps({**location, "path": ["a.py:1 in f: login('sesame')"] * 200}).encode()
        self.assertEqual(
            decode_extension(RankLocation.KIND, payload).path, ("a.py:1 in f: login(…",) * MAX_STACK_FRAMES
        )
