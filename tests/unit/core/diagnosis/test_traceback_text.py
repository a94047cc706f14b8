"""The original exception and the user's line, from stderr and from both kinds of error file."""

import json
from textwrap import indent
from unittest import TestCase, mock

from flodl_tw.core.diagnosis.stderr import parse_stderr_tail, read_error_file, read_traceback_file

HEADER = "Traceback (most recent call last):"
CAUSE = "\nThe above exception was the direct cause of the following exception:\n\n"
CONTEXT = "\nDuring handling of the above exception, another exception occurred:\n\n"
LIBRARY = "/env/lib/python3.11/site-packages/torch/nn.py"
BAR = " 12%|█▎  | 5/40 [00:01<00:08,  4.00it/s]"


def stack(exception, *files, code="go()", header=HEADER):
    frames = "".join(f'  File "{file}", line 1, in f\n    {code}\n' for file in files)
    return f"{header}\n{frames}{exception}\n"


ROOT = stack("OSError: full", "a.py", "b.py", LIBRARY)
CHECKPOINT = stack("CheckpointException: ranks", "b.py") + stack("OSError: full", LIBRARY, header=f"{HEADER} (RANK 1)")


class ChainTests(TestCase):
    def test_all_sources_agree(self):
        for text, expected in (
            (ROOT + CAUSE + stack("E: x", "a.py"), "OSError: full (wrapped in E: x)"),
            (ROOT + CONTEXT + stack("E: x", "a.py", code="raise E"), "OSError: full (wrapped in E: x)"),
            (ROOT + CONTEXT + stack("E: x", "b.py"), "E: x (while handling OSError: full)"),
            (stack("Empty", LIBRARY) + CAUSE + stack("E: x\n\tmore", "b.py"), "E: x more"),
            (stack("OSError: Caught OSError in DataLoader worker", "a.py") + f"Original {ROOT}", "OSError: full"),
            (CHECKPOINT, "CheckpointException: OSError: full"),
            (f"  + Exception Group {HEADER}\n  +-+--- 1 ---\n{indent(ROOT, '    | ')}    +----\n", "OSError: full"),
        ):
            recorded = json.dumps({"message": {"message": "E: x", "extraInfo": {"py_callstack": text}}})
            for error in (
                parse_stderr_tail(f"{BAR}{text}[INFO] uploading\n".encode()),
                read_traceback_file(f"\n{text}".encode()),
                read_error_file(recorded.encode()),
            ):
                self.assertEqual(error.text, f"{expected}, at b.py:1 in f: go()")

    def test_exception_without_frames_is_not_taken_for_a_cause(self):
        text = stack("OSError: full") + CONTEXT + stack("E: x", "a.py", code="raise E")
        self.assertEqual(parse_stderr_tail(text.encode()).message, "x (while handling OSError: full)")

    def test_file_names_the_ranks_of_a_checkpoint(self):
        error = read_traceback_file(f"1 2\n{CHECKPOINT}".encode())
        self.assertEqual((error.type, error.failed_ranks.list_ranks()), ("CheckpointException on ranks 1-2", [1, 2]))

    def test_malformed_file_is_ignored(self):
        self.assertIsNone(read_traceback_file(b"1\n\xff"))

    @mock.patch("flodl_tw.core.redaction._secrets", {"hunter2"})
    def test_secret_in_a_wrapper_is_redacted(self):
        text = ROOT + CAUSE + stack("E: https://me:hunter2@example.org/", "a.py")
        self.assertNotIn("hunter2", parse_stderr_tail(text.encode()).text)


class StderrTests(TestCase):
    def test_progress_bar_is_not_quoted(self):
        self.assertIsNone(parse_stderr_tail(BAR.encode()))
        self.assertEqual(parse_stderr_tail(f"{BAR}no shards\n\r{BAR}\n".encode()).message, "no shards")

    def test_fatal_signals(self):
        frames = f'Stack (most recent call first):\n  File "{LIBRARY}", line 5 in g\n  File "c.py", line 2 in f\n'
        for before, fault, expected in (
            (ROOT, "Segmentation fault", "crash: Segmentation fault, at c.py:2 in f"),
            (indent(ROOT, "[rank0]: "), "Segmentation fault", "OSError: full, at b.py:1 in f: go()"),
            ("  what():  std::bad_alloc\n", "Aborted", "C++ exception: std::bad_alloc, at c.py:2 in f"),
            ("double free\n", "Aborted", "message on stderr: double free, at c.py:2 in f"),
        ):
            text = f"{before}Fatal Python error: {fault}\n\n{frames}\nExtension modules: torch._C\n"
            self.assertEqual(parse_stderr_tail(text.encode(), has_crashed=True).text, expected)

    def test_abort_without_a_message(self):
        abort = 'Fatal Python error: Aborted\n\nStack (most recent call first):\n  File "c.py", line 2 in f\n'
        for before, expected in (
            ("", "message on stderr: none, at c.py:2 in f"),
            (ROOT, "OSError: full, at b.py:1 in f: go()"),
        ):
            self.assertEqual(parse_stderr_tail(f"{before}{abort}".encode(), has_crashed=True).text, expected)
