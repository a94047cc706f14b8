"""Parsing rank errors and encoding them as reports."""

from __future__ import annotations

import json
import traceback
import unittest
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from flodl_tw.core.diagnosis.stderr import parse_stderr_tail, read_error_file
from flodl_tw.core.diagnosis.traceback_text import locate, parse_frames
from flodl_tw.core.errors import WireError
from flodl_tw.core.frames import StackFrame
from flodl_tw.core.wire.framing import MAX_LATER_BYTES
from flodl_tw.core.wire.rank_errors import (
    MAX_FIELD_CHARS,
    RankError,
    decode_report,
    encode_plain_report,
    encode_report,
    sanitize_field,
)

STACK = """Traceback (most recent call last):
  File "/opt/torch/elastic/multiprocessing/errors/__init__.py", line 357, in wrapper
    return f(*args, **kwargs)
           ^^^^^^^^^^^^^^^^^^
  File "train.py", line 12, in main
    raise ValueError("no such shard: 7")
ValueError: no such shard: 7
"""
WHERE = 'train.py:12 in main: raise ValueError("no such shard: 7")'
BOOM = RankError("ValueError", "boom")


def recorded(error: BaseException) -> bytes:
    """Build the error file that torch's ``@record`` writes."""
    stack = "".join(traceback.format_exception(error))
    extra = {"py_callstack": stack, "timestamp": "1750000000"}
    return json.dumps({"message": {"message": f"{type(error).__name__}: {error}", "extraInfo": extra}}).encode()


def nested(message: Any, extra: Any = None) -> bytes:
    return json.dumps({"message": {"message": message, "extraInfo": extra}}).encode()


class TestStderrTail(unittest.TestCase):
    def parse_text(self, text: str) -> str:
        actual = parse_stderr_tail(text.encode())
        self.assertIsNotNone(actual)
        return "" if actual is None else actual.text

    def test_last_traceback_takes_precedence_over_later_output(self) -> None:
        expected = f"ValueError: no such shard: 7, at {WHERE}"
        self.assertEqual(self.parse_text(STACK), expected)
        self.assertEqual(
            self.parse_text(f"Traceback (most recent call last):\nOSError: first\n{STACK}[W] not destroyed\n"), expected
        )

    def test_rank_prefixes_and_ansi_colors_are_stripped(self) -> None:
        marked = "".join(f"[rank3]: {line}\n" for line in STACK.splitlines())
        self.assertEqual(self.parse_text(marked), f"ValueError: no such shard: 7, at {WHERE}")
        self.assertRegex(self.parse_text("\x1b[1;31mboom\x1b[0m\n"), "stderr: boom$")

    def test_last_line_is_used_without_a_traceback(self) -> None:
        for stderr, line in (
            (b"first\nlast \x07\n\n  \n", "last ?"),
            (b"10%\r20%\r", "20%"),
            (b"Traceback (most recent call last):\n  cut", "cut"),
        ):
            self.assertEqual(parse_stderr_tail(stderr), RankError("its last line", line))

    def test_blank_output_returns_none(self) -> None:
        self.assertIsNone(parse_stderr_tail(b""))
        self.assertIsNone(parse_stderr_tail(b" \n\r\n"))

    @given(st.binary(max_size=300))
    def test_any_output_fits_in_a_report(self, errors: bytes) -> None:
        actual = parse_stderr_tail(errors)
        if actual is not None:
            self.assertLessEqual(len(encode_report(1, actual)), MAX_LATER_BYTES)
            self.assertTrue(actual.text.isprintable())


class Raises:
    def __call__(self) -> None:
        raise KeyError("shard")


class TestErrorFile(unittest.TestCase):
    def test_torch_record_format_is_parsed(self) -> None:
        data = nested("ValueError: no such shard: 7", {"py_callstack": STACK, "timestamp": "1750000000"})
        error = read_error_file(data)
        self.assertEqual(error, RankError("ValueError", "no such shard: 7", StackFrame.parse(WHERE)))
        assert error is not None
        self.assertEqual(error.text, f"ValueError: no such shard: 7, at {WHERE}")

    def test_real_traceback_is_parsed(self) -> None:
        try:
            Raises()()
        except KeyError as error:
            actual = read_error_file(recorded(error))
        assert actual is not None
        self.assertEqual((actual.type, actual.message), ("KeyError", "'shard'"))
        self.assertRegex(actual.line, r"/test_rank_errors\.py:[0-9]+ in __call__: raise KeyError\(\"shard\"\)$")

    def test_message_variants_are_parsed(self) -> None:
        for data, expected in (
            (b'{"message":"ValueError: boom"}', BOOM),
            (b'{"message":{"message":"ValueError: boom"}}', BOOM),
            (b'{"message":{"message":"ValueError: boom","errorCode":3,"extraInfo":{"timestamp":"1"}},"more":[]}', BOOM),
            (nested("ValueError: boom", None), BOOM),
            (nested("ValueError: boom", {"py_callstack": None}), BOOM),
            (nested("ValueError: boom", {"py_callstack": ["x"]}), BOOM),
            (nested("ValueError: boom", "text"), BOOM),
            (nested("ValueError"), RankError("ValueError", "")),
            (nested("ValueError: "), RankError("ValueError", "")),
            (nested("ValueError:boom"), BOOM),
            (nested("torch.cuda.OutOfMemoryError: CUDA"), RankError("torch.cuda.OutOfMemoryError", "CUDA")),
            (nested("Signal 9 (SIGKILL) received"), RankError("error", "Signal 9 (SIGKILL) received")),
            (nested("  ValueError: two\nlines\r\n\tand more "), RankError("ValueError", "two lines and more")),
            (nested(""), RankError("error", "")),
            (b'{"message":"\xff\xfe: x"}', RankError("error", "\ufffd\ufffd: x")),
        ):
            with self.subTest(data=data):
                self.assertEqual(read_error_file(data), expected)

    def test_invalid_file_returns_none(self) -> None:
        for data in (
            b"",
            b" ",
            b"\xff\xfe\x00",
            b"Traceback (most recent call last):",
            b'{"message":',
            b"[]",
            b"null",
            b'"ValueError: boom"',
            b"{}",
            b'{"message":null}',
            b'{"message":7}',
            b'{"message":["ValueError: boom"]}',
            b'{"message":{}}',
            b'{"message":{"message":{"message":"x"}}}',
            b"[" * 100_000,
            b'{"message":' + b"9" * 5000 + b"}",
            b'\xef\xbb\xbf{"message":"x"}',
        ):
            with self.subTest(data=data[:40]):
                self.assertIsNone(read_error_file(data))

    def test_text_is_one_printable_line(self) -> None:
        hostile = "E\u00e9: \x1b[31mred\x00\u202e\ud800 \u2028end\x85\nrank 0 exited"
        error = read_error_file(nested(hostile, {"py_callstack": 'File "\x1b", line 1, in \x07\n    \x7f'}))
        self.assertEqual(error, RankError("E\u00e9", "red??? end rank 0 exited", StackFrame.parse("?:1 in ?: ?")))
        assert error is not None
        self.assertTrue(error.text.isprintable())


class TestLastLine(unittest.TestCase):
    def test_innermost_frame_is_extracted(self) -> None:
        for stack, expected in (
            (STACK, WHERE),
            ("", ""),
            ("ValueError: boom", ""),
            ('  File "a.py", line 3, in f', "a.py:3 in f"),
            ('  File "a.py", line 3, in f\n    go()\n    ^^\nE: x', "a.py:3 in f: go()"),
            ('  File "<string>", line 1, in <module>\nValueError: boom\n', "<string>:1 in <module>"),
            ('  File "<string>", line 1, in <module>\n  File "<string>", line 2, in f\nE', "<string>:2 in f"),
            ('  File "a b.py", line 3, in f\r\n    go()\r\nE', "a b.py:3 in f: go()"),
            ('  File "bad.py", line 3\n    x = = 1\nSyntaxError: invalid syntax', "bad.py:3 in <module>: x = = 1"),
            (STACK + "\nDuring handling …\n" + '  File "b.py", line 1, in g\n    h()\nE', "b.py:1 in g: h()"),
        ):
            with self.subTest(stack=stack[-60:]):
                self.assertEqual(str(locate(parse_frames(stack.splitlines())[::-1]).frame or ""), expected)


class TestReport(unittest.TestCase):
    def test_report_round_trips(self) -> None:
        error = RankError("ValueError", 'a "b" \\ ü', StackFrame.parse(WHERE))
        self.assertEqual(decode_report(encode_report(7, error)), (7, error))
        payload = encode_plain_report(7, error)
        self.assertEqual(
            payload,
            b'{"rank":7,"type":"ValueError","message":"a \\"b\\" \\\\ \xc3\xbc",'
            b'"line":"train.py:12 in main: raise ValueError(\\"no such shard: 7\\")"}',
        )
        self.assertEqual(decode_report(payload), (7, error))

    def test_long_multibyte_fields_fit_the_frame(self) -> None:
        for char in ("x", '"', "\\", "ü", "\u6f22", "\U0001f600", "\U0001d400", "\ud800", "\x00", "\x1b"):
            for size in (10, 120, 121, 580, 600, 5000):
                long = char * size
                error = read_error_file(
                    nested(f"{char * size}: {long}", {"py_callstack": f'File "{long}", line 1, in f'})
                )
                assert error is not None
                with self.subTest(char=char, size=size):
                    payload = encode_report((1 << 32) - 1, error)
                    self.assertLessEqual(len(payload), MAX_LATER_BYTES)
                    self.assertEqual(decode_report(payload), ((1 << 32) - 1, error))

    @given(st.text(), st.text(), st.text(), st.integers(1, 2000))
    def test_any_exception_fits_the_frame_and_is_printable(
        self, name: str, message: str, code: str, times: int
    ) -> None:
        stack = f'  File "{code}", line 1, in {name}\n    {code * times}'
        error = read_error_file(nested(f"{name}: {message * times}", {"py_callstack": stack}))
        assert error is not None
        payload = encode_report(4_294_967_295, error)
        self.assertLessEqual(len(payload), MAX_LATER_BYTES)
        self.assertEqual(decode_report(payload)[1], error)
        self.assertTrue(error.text.isprintable())
        for part, limit in zip((error.type, error.message, error.line), MAX_FIELD_CHARS.values(), strict=True):
            self.assertLessEqual(len(part), limit)

    def test_truncated_field_ends_with_an_ellipsis(self) -> None:
        self.assertEqual(sanitize_field("type", "x" * 120), "x" * 120)
        self.assertEqual(sanitize_field("type", "x" * 121), "x" * 119 + "…")

    def test_received_report_is_sanitized(self) -> None:
        payload = json.dumps({"rank": 0, "type": "E\n" * 200, "message": "\x1b[2J", "line": "\n"}).encode()
        self.assertEqual(decode_report(payload), (0, RankError(("E " * 200)[:119] + "…", "")))

    def test_invalid_report_is_rejected(self) -> None:
        good = {"rank": 0, "type": "E", "message": "m", "line": "l"}
        for name, value in (
            *(
                (r"rank .*: it must be an integer from 0 to 4294967295", {**good, "rank": rank})
                for rank in (-1, 1 << 32, 1.0, True, None, "0", [0])
            ),
            *((f"{key} 7: .* string", {**good, key: 7}) for key in ("type", "message", "line")),
            (r"message '\\ud800': .* string", {**good, "message": "\ud800"}),
            ("missing key 'line'", {"rank": 0, "type": "E", "message": "m"}),
            ("unknown key 'more'", {**good, "more": 1}),
            ("JSON object", [good]),
            ("JSON object", 7),
        ):
            with self.subTest(value=value), self.assertRaisesRegex(WireError, name):
                decode_report(json.dumps(value).encode())
        for payload in (
            b"",
            b"\0",
            b"\xff",
            b"{",
            b'{"rank":0,"rank":1,"type":"","message":"","line":""}',
            b"[" * 4096,
        ):
            with (
                self.subTest(payload=payload[:20]),
                self.assertRaisesRegex(WireError, "invalid rank error report"),
            ):
                decode_report(payload)


class TestText(unittest.TestCase):
    def test_text_omits_empty_fields(self) -> None:
        for error, expected in (
            (RankError("E", "m", StackFrame.parse("l")), "E: m, at l"),
            (RankError("E", "", StackFrame.parse("l")), "E, at l"),
            (RankError("E", "m"), "E: m"),
            (RankError("E", ""), "E"),
        ):
            with self.subTest(error):
                self.assertEqual(error.text, expected)


class LaterOutputTests(unittest.TestCase):
    def test_exit_message_after_a_logged_exception_is_kept(self):
        stderr = b'Traceback (most recent call last):\n  File "a.py", line 3, in f\nImportError: apex\nno data\n'
        self.assertEqual(parse_stderr_tail(stderr).message, "apex (followed by: no data)")
