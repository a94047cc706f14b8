"""Secrets never reach the error text that the controller publishes."""

import unittest
from unittest import mock

from flodl_tw.agent.health import UnhealthyError
from flodl_tw.core.redaction import redact_secrets, register_secrets
from flodl_tw.core.tokens import REDACTED, parse_token
from flodl_tw.core.wire.rank_errors import MAX_FIELD_CHARS, RankError, decode_report, encode_report, parse_stderr_tail


class RedactionTests(unittest.TestCase):
    def setUp(self):
        patcher = mock.patch("flodl_tw.core.redaction._secrets", set())
        patcher.start()
        self.addCleanup(patcher.stop)

    def test_values_of_secret_variables_are_hidden(self):
        for name in ("HF_TOKEN", "WANDB_API_KEY", "AWS_SECRET_ACCESS_KEY", "PGPASSWORD", "db_pass", "MYSQL_PWD"):
            value = f"a\\b  {name}"
            register_secrets({name: value + "\n"})
            self.assertEqual(redact_secrets(f"{value} {value!r}"), f"{REDACTED} '{REDACTED}'")

    def test_only_the_password_of_a_url_is_hidden(self):
        register_secrets({"DATABASE_URL": "postgres://me:hunter22@db/runs"})
        self.assertEqual(redact_secrets("postgres://me:hunter22@db/runs"), f"postgres://me:{REDACTED}@db/runs")

    def test_ordinary_values_stay(self):
        names = ("TOKENIZER", "MAX_TOKENS", "HF_TOKEN_PATH", "SSH_AUTH_SOCK", "PWD", "OLDPWD", "MONKEY", "GIT_AUTHOR")
        register_secrets({"USE_TOKEN": "false", **dict.fromkeys(names, "ordinary")})
        self.assertEqual(redact_secrets("ordinary false"), "ordinary false")

    def test_truncation_leaves_no_part_of_a_secret(self):
        register_secrets({"A_TOKEN": "QQQQQQ", "B_TOKEN": "Q" * 40})
        self.assertNotIn("Q", parse_stderr_tail(b"x" * (MAX_FIELD_CHARS["message"] - 5) + b"Q" * 40).text)
        self.assertEqual(str(UnhealthyError("Q" * 40)), REDACTED)

    def test_controller_redacts_the_token_in_an_older_agents_report(self):
        token = parse_token("c4" * 16, "test").hex()
        _, error = decode_report(encode_report(0, RankError("Error", token.upper(), f"run({token})")))
        self.assertEqual(error, RankError("Error", REDACTED, f"run({REDACTED})"))
