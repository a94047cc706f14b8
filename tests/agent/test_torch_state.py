"""The probe's reading of torch's private state, with stand-ins. ``tests/diagnosis`` uses the real torch."""

import json
import os
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest import TestCase, mock

from flodl_tw.agent.rank_site import flodl_torch_state as state


class ProcessGroupNCCL:
    _device_types = ()

    def _get_sequence_number_for_group(self):
        return 4


def patch_recorder(enqueued, completed):
    status = {"0": {"last_enqueued_collective": enqueued, "last_completed_collective": completed}}
    bindings = SimpleNamespace(
        _dump_nccl_trace_json=lambda *_: json.dumps({"pg_status": status}), _dump_nccl_trace=lambda *_: b"entries"
    )
    return mock.patch.dict(sys.modules, torch=SimpleNamespace(_C=SimpleNamespace(_distributed_c10d=bindings)))


class TorchStateTests(TestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.directory = Path(directory.name)

    def test_fake_group_is_skipped(self):
        real, fake = ProcessGroupNCCL(), object()
        world = SimpleNamespace(pg_names={real: "0", fake: "1"}, pg_map={fake: ("fake", None)}, pg_group_ranks={})
        with mock.patch.dict(sys.modules, {"torch.distributed.distributed_c10d": SimpleNamespace(_world=world)}):
            self.assertEqual(state.read_groups(), (["0/0", "4"], True))

    def test_operation_is_unfinished_unless_it_was_the_last_to_complete(self):
        for completed, is_unfinished in (("3", True), ("4", False), ("6", True)):
            with patch_recorder("4", completed):
                self.assertEqual(state.read_operations(), (["4"], is_unfinished))

    def test_dump_creates_its_directory(self):
        with patch_recorder("4", "3"), mock.patch.dict(os.environ, TORCH_FR_DUMP_TEMP_FILE=f"{self.directory}/a/r"):
            state.dump_recorder("5")
        self.assertEqual((self.directory / "a/r5").read_bytes(), b"entries")

    def test_recorder_is_enabled_only_on_old_versions_and_if_unset(self):
        (self.directory / "torch").mkdir()
        for version, environ, calls in (("2.6", {}, 1), ("2.15", {}, 0), ("2.6", {state.BUFFER_VARIABLE: "0"}, 0)):
            (self.directory / "torch/version.py").write_text(f"__version__ = '{version}.0+cu124'\n")
            with (
                mock.patch.object(sys, "path", ["/missing", str(self.directory)]),
                mock.patch.object(os, "environ", environ),
                mock.patch.object(os, "putenv") as putenv,
            ):
                state.enable_recorder()
            self.assertEqual(putenv.call_count, calls)
