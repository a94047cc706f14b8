"""The refusal codes that prefix a Reject's reason."""

from __future__ import annotations

import unittest

from flodl_tw.core.wire.refusals import Refusal, RefusalCode, short_id

CODES = (
    "not-a-join",
    "malformed",
    "not-a-hello",
    "replayed",
    "unspoken-version",
    "window-closed",
    "wrong-certificate",
    "not-the-owner",
    "bad-host",
    "bad-label",
    "no-devices",
    "too-many-devices",
    "repeated-device",
    "version-mismatch",
    "duplicate-host",
    "duplicate-node-rank",
    "dataset-mismatch",
    "vendor-mismatch",
    "run-mismatch",
    "other-job",
    "nccl-mismatch",
    "model-mismatch",
    "nnodes-mismatch",
    "too-many-ranks",
    "unhealthy",
)
RETRYABLE = {
    "unhealthy",
    "duplicate-node-rank",
    "window-closed",
    "duplicate-host",
    "run-mismatch",
    "too-many-ranks",
    "other-job",
}
SHORTENED = (
    ("", ""),
    ("a", "a"),
    ("12345678", "12345678"),
    ("123456789", "12345678…"),
    ("ü" * 8, "ü" * 8),
    ("ü" * 9, "ü" * 8 + "…"),
    (bytes(32).hex(), "00000000…"),
)


class TestRefusalCodes(unittest.TestCase):
    def test_code_list_is_stable(self) -> None:
        self.assertEqual(tuple(code.value for code in RefusalCode), CODES)

    def test_codes_are_kebab_case(self) -> None:
        for code in RefusalCode:
            with self.subTest(code.value):
                self.assertRegex(code.value, r"^[a-z]+(-[a-z]+)*$")
                self.assertEqual(code.name, code.value.replace("unspoken", "unsupported").upper().replace("-", "_"))

    def test_descriptions_are_unique(self) -> None:
        self.assertEqual(len({code.meaning for code in RefusalCode if code.meaning}), len(CODES))

    def test_transient_refusals_are_retryable(self) -> None:
        self.assertEqual({code.value for code in RefusalCode if code.retry}, RETRYABLE)

    def test_reason_starts_with_the_code(self) -> None:
        self.assertEqual(
            Refusal(RefusalCode.DUPLICATE_HOST, "'a' is in already").reason, "duplicate-host: 'a' is in already"
        )

    def test_long_id_is_cut_to_eight_characters(self) -> None:
        for value, formatted in SHORTENED:
            with self.subTest(value):
                self.assertEqual(short_id(value), formatted)
