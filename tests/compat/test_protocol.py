"""Two releases with the same protocol number have the same frames."""

import json
import tempfile
import unittest
from dataclasses import make_dataclass
from pathlib import Path
from unittest import mock

from tests.compat import RELEASES
from tests.compat.api import load
from tests.compat.protocol import DIRECTORY, describe_protocol, save_protocol


def find_problem(directory, number, version):
    released = {int(path.stem): json.loads(path.read_text()) for path in directory.glob("*.json")}
    last = max(released, default=0)
    if number not in (last, last + 1):
        return f"PROTOCOL is {number}, but the last released number is {last}; raise it once in a release"

    if number not in released:
        is_releasing = version not in RELEASES.values()
        return "this release has a new protocol; run python -m tests.compat.protocol" if is_releasing else None

    current = describe_protocol()
    changed = [name for name in current | released[number] if current.get(name) != released[number].get(name)]
    return f"protocol {number} is released, so raise PROTOCOL to change {', '.join(changed)}" if changed else None


class ProtocolTests(unittest.TestCase):
    def test_released_number_has_the_released_fields(self):
        self.assertIsNone(find_problem(DIRECTORY, load("core.wire.negotiation:PROTOCOL"), load(":__version__")))


class CheckTests(unittest.TestCase):
    """The check itself, after an imagined release of the current number."""

    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.number = load("core.wire.negotiation:PROTOCOL")
        self.version = list(RELEASES.values())[-1]
        save_protocol(self.directory)

    def replace_ready(self, *fields):
        kind = load("core.wire.framing:FrameKind.READY")
        return mock.patch.dict(load("core.wire.extensions:_FRAME_TYPES"), {kind: make_dataclass("Ready", fields)})

    def test_changed_field_needs_the_next_number(self):
        for fields in (
            [],
            [("number", int)],
            [("round", str)],
            [("round", int, 0)],
            [("round", int), ("is_clean", bool, False)],
        ):
            with self.replace_ready(*fields):
                self.assertRegex(find_problem(self.directory, self.number, self.version), "raise PROTOCOL .* frame 67$")
                self.assertIsNone(find_problem(self.directory, self.number + 1, self.version))

    def test_same_fields_pass(self):
        with self.replace_ready(("round", int)):
            self.assertIsNone(find_problem(self.directory, self.number, self.version))

    def test_number_rises_once_in_a_release(self):
        self.assertIn("once", find_problem(self.directory, self.number + 2, self.version))

    def test_release_with_a_new_number_must_save_it(self):
        self.assertIn("tests.compat.protocol", find_problem(self.directory, self.number + 1, "99.0.0"))
