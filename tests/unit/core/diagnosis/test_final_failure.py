"""Notes on the failure that ends a run."""

import re
from unittest import TestCase

from flodl_tw.core.diagnosis.failure import FailureKind, RunFailure
from flodl_tw.core.diagnosis.final_failure import add_restart_history
from flodl_tw.core.diagnosis.signatures import classify
from flodl_tw.core.error_path import ErrorPath
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.rank_errors import RankError
from tests.support.frames import parse_path
from tests.support.repository import ROOT


def describe(message: str, error_type: str = "torch.distributed.DistNetworkError", frame: str = "") -> str:
    error = RankError(
        error_type, message, StackFrame("main", "train.py", 1), ErrorPath(parse_path(frame) if frame else ())
    )
    failure = RunFailure(FailureKind.RANK_EXIT, host="a", rank=0, raised=error)
    return "\n".join(add_restart_history(failure, None, restarts=0, has_restarts_left=False).notes)


class StoreTlsTests(TestCase):
    def test_remedy_replaces_the_note_on_a_lost_peer(self):
        for message in (
            "Connection closed during TLS handshake. Is TLS enabled on the peer? Connection reset by peer",
            "TLS handshake timed out. Is TLS enabled on the peer?",
            "Server requires TLS. Set tls_cert, tls_key and tls_ca, or tls_psk, or the matching",
        ):
            self.assertIn("FLODL_TW_MASTER_ADDR=rank0", describe(message))
            self.assertNotIn("lost a peer", describe(message))

    def test_other_tls_errors_get_no_remedy(self):
        self.assertIn("only lost a peer", describe("TLS connection closed by peer"))
        self.assertEqual(describe("TLS handshake timed out", "ssl.SSLError"), "")


class HalfWrittenCheckpointTests(TestCase):
    errors = (
        ("FileNotFoundError", "[Errno 2] No such file or directory: 'my out/checkpoint-10/trainer_state.json'"),
        ("ValueError", "Can't find a valid checkpoint at /data/out/checkpoint-10"),
    )

    def test_note_names_a_section_of_the_manual(self):
        for error_type, message in self.errors:
            note = describe(message, error_type)
            self.assertIn("may be half written", note)
            title, page = re.search(r'"(.*)" in the manual \((.*)\)', note).groups()
            self.assertIn(f"# {title}\n", (ROOT / page).read_text(encoding="utf-8"))

    def test_errors_have_no_symptom_that_could_change_the_blame(self):
        for error_type, message in self.errors:
            self.assertFalse(classify(RankError(error_type, message)))

    def test_other_missing_files_get_no_note(self):
        for path in ("out/trainer_state.json", "out/checkpoint-10/mine.json"):
            self.assertEqual(describe(f"[Errno 2] No such file or directory: '{path}'", "FileNotFoundError"), "")
        self.assertEqual(describe("Can't find a valid checkpoint at out", "ValueError"), "")

    def test_truncated_file_gets_the_note_only_while_trainer_loads_a_checkpoint(self):
        for error_type, frame in (
            ("safetensors._safetensors_rust.SafetensorError", "transformers/trainer.py:9 in _load_from_checkpoint"),
            ("json.decoder.JSONDecodeError", "transformers/trainer_callback.py:154 in load_from_json: return cls()"),
        ):
            self.assertIn("may be half written", describe("incomplete", error_type, frame))
            self.assertEqual(describe("incomplete", error_type, "data.py:3 in load_from_json"), "")
            self.assertEqual(describe("size mismatch", "RuntimeError", frame), "")
