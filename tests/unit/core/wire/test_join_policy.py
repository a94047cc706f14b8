"""The join retry policy."""

from unittest import TestCase

from flodl_tw.core.wire.join_policy import explain_silent_close, is_retryable


class JoinPolicyTests(TestCase):
    def test_only_permanent_refusals_stop_retries(self) -> None:
        self.assertFalse(is_retryable("dataset-mismatch: details"))
        self.assertTrue(is_retryable("window-closed: details"))
        self.assertTrue(is_retryable("unknown-code: details"))

    def test_hint_names_the_token_option_only_without_a_token(self) -> None:
        self.assertIn("--token-file", explain_silent_close("--token-file", has_token=False))
        self.assertNotIn("--token-file", explain_silent_close("--token-file", has_token=True))
