"""Secrets never reach the error text that the controller publishes."""

import json
import unittest
from unittest import mock

from flodl_tw.agent.checks.health import UnhealthyError
from flodl_tw.core import redaction
from flodl_tw.core.diagnosis.stderr import parse_stderr_tail
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.output_tail import OutputTail, format_lines
from flodl_tw.core.redaction import redact_command, redact_secrets, register_secrets
from flodl_tw.core.store.waits import decode_key
from flodl_tw.core.tokens import REDACTED, parse_token
from flodl_tw.core.wire.extensions import MAX_REASON, NewRound, RankLocation, decode_extension
from flodl_tw.core.wire.negotiation import JoinOptions, encode_options, extract_options
from flodl_tw.core.wire.rank_errors import MAX_FIELD_CHARS, RankError, decode_report, encode_plain_report, encode_report

ORDINARY_ARGUMENTS = (
    *("--metric_key eval/loss", "--pad_token <pad>", "--eos_token <|im_end|>", "--cache-key v1", "--max_tokens 4096"),
    *("--sort_key length", "--tokenizer bert-base", "env TOKENIZERS_PARALLELISM=false", "--mask_token [MASK]"),
    *("--metric-key val/mAP50-95", "--initializer_token painting", "--think_token </think>", "--model_key resnet50"),
    *("--use_auth_token True", "--add_eos_token false", "--tls-key pki/controller.key", "--forward_pass chunked"),
    *("--monkey patched-1", "data.key=input_ids", "--target-key labels", "--token-file run.token --use-token --x"),
    *("--cls_pw 1.0", "--pw 0.000125", "--pat 10", "--file_pat shard-*.tar", "--compat legacy-v1"),
    *("--metric_key ndcg@10", "--file_pat shard_{}.tar", "--out /ckpt/run-sk-learn-baseline-comparison-v2"),
    *(
        "--pat train",
        "--pad_token <|reserved_special_token_0|>",
        "--pad_token_id=128001",
        "--include_num_input_tokens_seen non_padding",
    ),
)
SECRET_ARGUMENTS = (
    *("--api-key {}", "--wandb_key={}", "env HF_TOKEN={}", "db.password={}", "--db=pg://me:{}@db/x", "--hf_token {}"),
    *("--hub_token {}", "--push_to_hub_token {}", "--token {}", "--password {}", "+logger.api_key={}", "--db-pass {}"),
    *("logger.wandb.key='{}'", "--apiKey {}", "--env=HF_TOKEN={}", "--client-secret {}", "--openai_key {}"),
    *("--pw {}", "--db_pw={}", "--pwd {}"),
)
ORDINARY_TEXT = (
    "ms_per_token=0.123456 KeyError: 'weight' token = tokenizer(text) http://host:80/a@b",
    "token = gpt2_tokenizer(text) token = batch_token_ids eos_token ..... 1280012800128001",
    "ValueError: expected -----BEGIN PRIVATE KEY----- in line 1",
    *("token = tokenizer.eos_token", "KeyError: 'key'", "KeyError: 'api_key', at train.py:3 in main"),
    *("load(name, token=args.hf_token)", "Client(api_key=api_key, x=1)", "login(password=os.environ['PW'])"),
    *("train.py:3 in get_api_key: response = fetch()", "hub_token=<HUB_TOKEN>, hub_token=None,", "password = cached"),
    *("Namespace(pad_token='<pad>', sort_key='length')", '{"eos_token": "<|im_end|>", "token": "hello"}'),
    *("Missing key: model.layers.10.self_attn.q_proj.weight", "unexpected token: foobar", 'input("password: ")'),
    *("error: argument --api-key: expected one argument", "usage: train.py --api-key API_KEY", "the password expired"),
    *("def login(password: Optional[str] = None)", "sorted(rows, key=lambda row: row.size)", "PWD=/home/me/project"),
    *("pat = re.compile(text)", "match(pat='model.layers')", "cls_pw=1.0, obj_pw=1.0", "token=getToken(name)"),
    "self.image_to_token = Sam2Attention(config)",
)


class RedactionTests(unittest.TestCase):
    def setUp(self):
        patcher = mock.patch("flodl_tw.core.redaction._secrets", set())
        patcher.start()
        self.addCleanup(patcher.stop)

    def test_values_of_secret_variables_are_hidden(self):
        for name in (
            "HF_TOKEN",
            "WANDB_API_KEY",
            "AWS_SECRET_ACCESS_KEY",
            "PGPASSWORD",
            "db_pass",
            "MYSQL_PWD",
            "DB_PW",
            "GH_PAT",
            "DATASET_TOKEN",
            "TORCH_TCPSTORE_TLS_PSK",
            "tls_psk",
        ):
            value = f"a\\b  {name}"
            register_secrets({name: value + "\n"})
            self.assertEqual(redact_secrets(f"{value} {value!r}"), f"{REDACTED} '{REDACTED}'")

    def test_only_the_password_of_a_url_is_hidden(self):
        register_secrets({"DATABASE_URL": "postgres://me:hunter22@db/runs"})
        self.assertEqual(redact_secrets("postgres://me:hunter22@db/runs"), f"postgres://me:{REDACTED}@db/runs")

    def test_secret_arguments_are_hidden_in_the_command_and_in_output(self):
        for form in SECRET_ARGUMENTS:
            redaction._secrets.clear()
            argv = form.format("swordfish").split()
            self.assertEqual(" ".join(redact_command(argv)), form.format(REDACTED))
            register_secrets({}, argv)
            self.assertEqual(redact_secrets("using swordfish"), f"using {REDACTED}", form)

    def test_secret_in_a_shell_command_is_registered(self):
        register_secrets({}, ["sh", "-c", "train --sort_key length --api-key swordfish; echo"])
        self.assertEqual(redact_secrets("length swordfish"), f"length {REDACTED}")

    def test_value_decides_if_the_name_is_ambiguous(self):
        for value in ("s3cr3t", "my-own-value", "a1b2c3d4e5f6", "bluebird42"):
            for name in ("--foo_key", "--pat"):
                self.assertEqual(redact_command([name, value]), [name, REDACTED])
        self.assertEqual(redact_secrets("key='a1b2c3d4e5f6' key='val-loss'"), f"key='{REDACTED}' key='val-loss'")

    def test_ordinary_arguments_stay_in_the_command_and_in_output(self):
        for line in ORDINARY_ARGUMENTS:
            register_secrets({}, line.split())
            self.assertEqual((redact_command(line.split()), redact_secrets(line)), (line.split(), line))

    def test_unregistered_secrets_are_hidden_by_their_form(self):
        for text in (
            *("HF_TOKEN=QQQQQQ x", "Namespace(api_key='Q Q')", '{"password": "Q"}', "sh -c 'a --api-key QQQQQQ'"),
            *("['--hf-token', 'Q']", "https://me:Q@Q@host/", "Authorization: Bearer QQQQQQQQ", "hf_" + "Q" * 34),
            *("password = Q1QQQQQQQQQQ", "  api_key ...... Q1QQQQQQQQQQ", "https://h/x?X-Amz-Signature=Q&a=b&sig=Q"),
            r"b'-----BEGIN RSA PRIVATE KEY-----\nQQ\nQ=\n-----END RSA PRIVATE KEY-----'",
            *("-----BEGIN PRIVATE KEY----- " + "Q" * 20 + "…", "invalid hf_QQQQQQQQQQ…", "sort_key=a,api_key=QQQQQQ"),
            *(r"{\"api_key\": \"Q\"}", "environ['HF_TOKEN'] = 'Q'", "password='Q Q…", "HF_TOKEN=hf_" + "Q" * 200),
            *("https://" + "Q" * 40 + "@host/", "https://h/x?token=Q", "AccountKey=QQQQQQ==;", "wandb_key: QQQQQQ"),
            "password=Q,token=QQQQQQ",
        ):
            redacted = redact_secrets(text)
            self.assertNotIn("Q", redacted)
            self.assertEqual(redact_secrets(redacted), redacted)

    def test_private_keys_are_hidden_and_certificates_stay(self):
        certificate = "\n-----BEGIN CERTIFICATE-----\nCC\n-----END CERTIFICATE-----\n"
        key = "-----BEGIN EC PRIVATE KEY-----{}-----END EC PRIVATE KEY-----"
        text = (key.format("\nQQ\nQ=\n") + certificate) * 2
        self.assertEqual(redact_secrets(text), (key.format(REDACTED) + certificate) * 2)

    def test_ordinary_text_stays(self):
        for text in ORDINARY_TEXT:
            self.assertEqual(redact_secrets(text), text)

    def test_text_that_was_seen_before_loses_a_new_secret(self):
        token = "5ca1e0" * 5 + "ab"
        text = f"cannot use hunter2-x9 or {token}"
        self.assertEqual(redact_secrets(text), text)
        register_secrets({"DB_PASSWORD": "hunter2-x9"})
        with mock.patch("flodl_tw.core.tokens._known_tokens", {token}):
            self.assertEqual(redact_secrets(text), f"cannot use {REDACTED} or {REDACTED}")

    def test_only_short_text_is_cached(self):
        redaction._redact_short_text.cache_clear()
        for length, searches in ((redaction.MAX_CACHED_CHARS, 1), (redaction.MAX_CACHED_CHARS + 1, 2)):
            text = "pg://me:hunter2@db".ljust(length)
            with mock.patch.object(redaction, "_find_secrets", wraps=redaction._find_secrets) as find:
                for _ in range(2):
                    self.assertEqual(redact_secrets(text), text.replace("hunter2", REDACTED))
            self.assertEqual(find.call_count, searches)

    def test_work_for_each_name_is_bounded(self):
        text = "key=a-" * 200
        with mock.patch.object(redaction, "is_secret", wraps=redaction.is_secret) as is_secret:
            self.assertEqual(redact_secrets(text), text)
        self.assertEqual(max(len(call.args[1]) for call in is_secret.call_args_list), redaction.MAX_EXAMINED_CHARS)

    def test_ordinary_values_stay(self):
        names = ("TOKENIZER", "MAX_TOKENS", "HF_TOKEN_PATH", "SSH_AUTH_SOCK", "PWD", "OLDPWD", "MONKEY", "GIT_AUTHOR")
        register_secrets({"USE_TOKEN": "false", "DB_PASS": "ary", **dict.fromkeys(names, "ordinary")})
        register_secrets({"METRIC_KEY": "eval/loss", "EOS_TOKEN": "<|im_end|>", "PAD_TOKEN_ID": "128001"})
        register_secrets({"SECRET_NAME": "ordinary", "FOO_TOKEN": "<|im_end|>", "COMPAT": "ordinary"})
        text = "ordinary false eval/loss <|im_end|> 128001"
        self.assertEqual(redact_secrets(text), text)

    def test_truncation_leaves_no_part_of_a_secret(self):
        register_secrets({"A_TOKEN": "QQQQQQ", "B_TOKEN": "Q" * 40})
        self.assertNotIn("Q", parse_stderr_tail(b"x" * (MAX_FIELD_CHARS["message"] - 5) + b"Q" * 40).text)
        self.assertEqual(str(UnhealthyError("Q" * 40)), REDACTED)

    def test_controller_redacts_the_token_in_a_report(self):
        token = parse_token("c4" * 16, "test").hex()
        _, error = decode_report(encode_report(0, RankError("Error", token.upper(), StackFrame.parse(f"run({token})"))))
        self.assertEqual(error, RankError("Error", REDACTED, StackFrame.parse(f"run({REDACTED})")))

    def test_text_from_agents_is_redacted_before_it_is_truncated(self):
        secret = "hf_" + "Q" * 34
        text = "x" * (MAX_REASON - 20) + f" {secret}"
        received = (
            decode_report(encode_report(0, RankError("Error", secret, StackFrame.parse(secret)))),
            decode_report(encode_plain_report(0, RankError("Error", "", StackFrame("f", "a.py", 1, secret)))),
            decode_extension(NewRound.KIND, json.dumps({"round": 0, "reason": text}).encode()),
            extract_options(encode_options(JoinOptions(unhealthy=secret))),
            StackFrame.sanitized("main", f"/data/{secret}/train.py", 1),
            format_lines(f"\x1b[1m{secret}\n".encode(), ""),
            decode_key(secret.encode()),
        )
        for value in received:
            self.assertNotIn("QQ", repr(value))
            self.assertIn(REDACTED, repr(value))

    def test_controller_cuts_the_stalled_line_at_its_first_quote(self):
        place = {"round": 0, "rank": 0, "function": "main", "file": "train.py", "line": 3, "is_waiting": False}
        lines = {"code": "login(user, \"QQ\", 'QQ')", "awaited_frame": StackFrame("run", "io.py", 2, "login('QQ')")}
        location = decode_extension(RankLocation.KIND, json.dumps(place | lines).encode())
        self.assertEqual(str(location.frame), "train.py:3 in main: login(user, …")
        self.assertEqual(str(location.awaited_frame), "io.py:2 in run: login(…")

    def test_agent_masks_output_without_changing_offsets(self):
        register_secrets({"A_TOKEN": "QQQQQQQQ"})
        tail = OutputTail()
        tail.append(b"got QQQQQQQQ\n")
        self.assertEqual(tail.read_masked(10), (10, b"\x1a\x1a\n"))
        self.assertEqual(format_lines(tail.read_masked(0)[1], ""), [f"got {REDACTED}"])
