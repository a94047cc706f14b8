"""Secrets never reach the error text that the controller publishes."""

import unittest
from unittest import mock

from flodl_tw.agent.health import UnhealthyError
from flodl_tw.core.redaction import redact_command, redact_output, redact_private_keys, redact_secrets, register_secrets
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

    def test_secret_arguments_are_hidden_in_the_command_and_in_output(self):
        forms = ("--api-key {}", "--wandb_key={}", "env HF_TOKEN={}", "db.password={}", "--db=pg://me:{}@db/x")
        for index, form in enumerate(forms):
            secret = f"hunter2{index}"
            self.assertEqual(" ".join(redact_command(form.format(secret).split())), form.format(REDACTED))
            self.assertEqual(redact_output(f"using {secret}"), f"using {REDACTED}")

    def test_dictionary_key_stays_in_errors(self):
        redact_command(["--target-key", "labels", "data.key=input_ids", "--api-key", "swordfish"])
        self.assertEqual(redact_output("labels input_ids swordfish"), f"labels input_ids {REDACTED}")

    def test_unregistered_secrets_are_hidden_by_their_form(self):
        for text in (
            *("HF_TOKEN=QQQQQQ x", "Namespace(api_key='Q Q')", '{"password": "Q"}', "sh -c 'a --api-key QQQQQQ'"),
            *("['--hf-token', 'Q']", "https://me:Q@Q@host/", "Authorization: Bearer QQQQQQQQ", "hf_" + "Q" * 34),
            *("password = Q1QQQQQQQQQQ", "  api_key ...... Q1QQQQQQQQQQ", "https://h/x?X-Amz-Signature=Q&a=b&sig=Q"),
            r"b'-----BEGIN RSA PRIVATE KEY-----\nQQ\nQ=\n-----END RSA PRIVATE KEY-----'",
        ):
            self.assertNotIn("Q", redact_output(text))

    def test_private_keys_are_hidden_and_certificates_stay(self):
        certificate = "\n-----BEGIN CERTIFICATE-----\nCC\n-----END CERTIFICATE-----\n"
        key = "-----BEGIN EC PRIVATE KEY-----{}-----END EC PRIVATE KEY-----"
        text = (key.format("\nQQ\nQ=\n") + certificate) * 2
        self.assertEqual(redact_private_keys(text), (key.format(REDACTED) + certificate) * 2)

    def test_ordinary_arguments_and_output_stay(self):
        for text in (
            "train.py --max-tokens 100000 --tokenizer llama-3 --token-file run.token --use-token --pad_token_id=128001",
            "ms_per_token=0.123456 KeyError: 'weight' token = tokenizer(text) http://host:80/a@b",
            "token = gpt2_tokenizer(text) token = batch_token_ids eos_token ..... 1280012800128001",
            "ValueError: expected -----BEGIN PRIVATE KEY----- in line 1",
        ):
            self.assertEqual((redact_output(text), redact_command(text.split()[1:])), (text, text.split()[1:]))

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
