"""Cutting long lines and huge exception messages."""

import unittest
from unittest import mock

from flodl_tw.agent.rank_site.flodl_errors import format_error
from flodl_tw.core import redaction, tokens
from flodl_tw.core.diagnosis.stderr import parse_stderr_tail, read_traceback_file
from flodl_tw.core.diagnosis.stderr_tail import TAIL_BYTES
from flodl_tw.core.long_lines import KEPT_CHARS, MAX_LINE_BYTES, limit_line, shorten_line
from flodl_tw.core.wire.rank_errors import sanitize_field

SECRET = "Zq7Q" * 9
FORMS = ("Bearer {}", "password: \x1b[1m{}", "postgres://u:{}@db", "hf_{}", '"api_key": "{}"')


def place_at_both_cuts(text, middle=MAX_LINE_BYTES):
    for inside in range(1, len(text), 1 + len(text) // 20):
        padding = " " * (KEPT_CHARS - inside)
        yield f"{padding}{text}{' ' * middle}{text}{padding}"


class LongLineTests(unittest.TestCase):
    def check_cuts(self, text):
        for line in place_at_both_cuts(text):
            self.assertNotRegex(shorten_line(line.encode()), b"[Zq7Q]")

    def test_cuts_expose_no_secret(self):
        for form in FORMS:
            self.check_cuts(form.format(SECRET))
        self.check_cuts("-----BEGIN PRIVATE KEY-----" + rf"\n{SECRET}" * 90 + "-----END PRIVATE KEY-----")

    def test_cuts_expose_no_registered_secret_or_token(self):
        with mock.patch.object(redaction, "_secrets", {SECRET}):
            self.check_cuts(SECRET)
        with mock.patch.object(tokens, "_known_tokens", {"7a" * 16}):
            self.check_cuts("7A" * 16)

    def test_margin_stays_hidden_if_redaction_shrinks_the_text(self):
        self.assertNotRegex(shorten_line(f"password={SECRET * 30} ".encode() * 40), b"[Zq7Q]")

    def test_endless_line_takes_bounded_memory(self):
        line = b"start" + b"." * 10**6 + b"end"
        self.assertLess(len(limit_line(line)), 2 * MAX_LINE_BYTES)
        self.assertEqual(shorten_line(limit_line(line)), shorten_line(line))


def raise_in_rank(message):
    try:
        raise ValueError(message)
    except ValueError as error:
        return read_traceback_file(format_error(error, error.__traceback__).encode()).message


class HugeMessageTests(unittest.TestCase):
    def test_only_the_ends_are_redacted(self):
        for separator in (" ", "\n"):
            text = separator.join(["bad reply:", *["'token': 'the',"] * 100_000, "quota exceeded"])
            with mock.patch.object(redaction, "_find_secrets", wraps=redaction._find_secrets) as search:
                self.assertRegex(sanitize_field("message", text), "^bad reply: .* quota exceeded$")
            self.assertLess(sum(len(call.args[0]) for call in search.call_args_list), MAX_LINE_BYTES)

    def test_cuts_expose_no_secret(self):
        for text in place_at_both_cuts(f"postgres://u:{SECRET}@db", middle=200_000):
            self.assertNotRegex(sanitize_field("message", text), "[Zq7Q]")

    def test_each_of_the_first_lines_keeps_its_start(self):
        keys = '"layer.weight", ' * 10_000
        text = f"cannot load:\nMissing: {keys}\nUnexpected: {keys}"
        for message in (sanitize_field("message", text), raise_in_rank(text)):
            self.assertRegex(message, "Missing: .*Unexpected: ")

    def test_rank_records_the_reason_at_the_end(self):
        for separator in (" ", "\n"):
            message = raise_in_rank(separator.join(["bad reply:", *[f"password={SECRET}"] * 9000, "over the limit"]))
            self.assertRegex(message, "^bad reply: [^Zq7Q]* over the limit$")

    def test_cut_first_line_of_stderr_is_not_quoted(self):
        stderr = f"{SECRET} ".encode() + b"over the limit\n".rjust(TAIL_BYTES - len(SECRET) - 1, b".")
        self.assertRegex(parse_stderr_tail(stderr).message, r"^… [^Zq7Q]*limit$")
        self.assertIsNone(parse_stderr_tail(SECRET.encode().ljust(TAIL_BYTES, b"\n")))
