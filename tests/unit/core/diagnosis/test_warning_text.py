"""A warning is not the reason for an exit."""

from textwrap import indent
from unittest import TestCase

from flodl_tw.core.diagnosis.root_cause import has_lost_peer
from flodl_tw.core.diagnosis.signatures import Symptom, classify
from flodl_tw.core.diagnosis.stderr import parse_stderr_tail

WARNINGS = (
    "/my job/a.py:3: FutureWarning: old\n  scaler = GradScaler()\n",
    "a.py:3: DeprecationWarning: old\n  import pkg_resources\n",
    "a.py:3: RuntimeWarning: overflow\n  x / y\n",
    "a.py:3: UserWarning: first\n\nsecond:\n  - one way\n    another\nError: third\n  with autocast():\n",
    "a.py:3: UserWarning: instead, use\n  f(x)\nor nothing\n  warnings.warn(\n",
    "a.py:3: SlowPath: slow\n  warn(text, SlowPath)\n",
    "a.py:3: ResourceWarning: unclosed\n  f()\nResourceWarning: Enable tracemalloc to get the traceback\n",
    "a.py:3: UserWarning: no source\n",
    "sys:1: UserWarning: no source\n",
    " 10%|#  | 1/10 [00:01<00:09, 1.0it/s]a.py:3: UserWarning: slow\n  step()\n",
    "/env/site-packages/lightning/data.py:21: The loader has few workers\n",
    "WARNING:py.warnings:a.py:3: UserWarning: slow\n  step()\n",
    "WARNING:root:slow\n",
    "2026-01-02 03:04:05,678 - lab.data - WARNING - an ERROR was ignored\n",
    "[WARNING|trainer.py:1] 2026-01-02 >> slow\n",
    "\x1b[33mWarning: slow\x1b[0m\n",
    "wandb: WARNING slow\n",
    "W1228 10:00:00.123000 77 torch/_dynamo/utils.py:1] slow\n",
    "[W1228 10:00:00.1 reducer.cpp:1] Warning: unused (function operator())\n",
    "[W1228 10:00:00.1 a.cpp:1] Warning: strides differ\ngrad.sizes() = [1]\nbucket = [1] (function operator())\n",
    "[W1228 10:00:00.1 a.cpp:1] retrying\nException raised from f at a.cpp:1\nframe #0: c10::Error\n",
)
TRACEBACK = 'Traceback (most recent call last):\n  File "a.py", line 1, in f\n    g()\n'


def parse(text):
    return parse_stderr_tail(text.encode())


class WarningTests(TestCase):
    def test_warning_is_no_error(self):
        for warning in (*WARNINGS, "".join(WARNINGS)):
            self.assertIsNone(parse(warning), warning)
            self.assertIsNone(parse(indent(warning, "[rank0]: ")), warning)

    def test_message_survives_among_warnings(self):
        for message in ("no data", "  no data found", "    f(x) failed", "ERROR: a WARNING", "unknown level WARNING"):
            for warning in WARNINGS:
                for text in (f"{warning}{message}\n", f"{warning}{message}\n{warning}"):
                    self.assertEqual(parse(text).message, message.strip(), text)

    def test_raised_warning_is_an_error(self):
        for kind in ("Warning", "UserWarning", "ValueError"):
            for warning in ("", *WARNINGS[:9]):
                error = parse(f"{warning}{TRACEBACK}{kind}: bad\n{warning}")
                self.assertEqual((error.type, error.message), (kind, "bad"))

    def test_rank_that_logs_a_lost_peer_is_not_the_cause(self):
        self.assertTrue(has_lost_peer(parse("WARNING:root:giving up: Connection closed by peer\n")))

    def test_logged_fault_that_may_be_a_peers_keeps_its_symptom(self):
        for text, symptom in (("ncclSystemError", Symptom.NETWORK), ("DDP expects same model", Symptom.MISMATCH)):
            self.assertIn(symptom, classify(parse(f"step 1\nWARNING:root:giving up: {text}\n")))

    def test_logged_error_is_no_part_of_a_warning(self):
        for message in ("10:00:00 ERROR a.py:3: ImageNet: no files", "/env/site-packages/lab/a.py:3: ERROR: no data"):
            self.assertEqual(parse(f"step 1\n{message}\n").message, message)
        error = parse("step 1\na.py:3: UserWarning: no source\nERROR: bad config\n  lr = -1\n")
        self.assertEqual(error.message, "bad config (followed by: lr = -1)")

    def test_message_survives_between_torchs_warnings(self):
        first = "[W1228 10:00:00.1 socket.cpp:1] no hostname\n"
        last = "[rank0]:[W1228 10:00:00.1 a.cpp:1] Warning: not destroyed (function operator())\n"
        self.assertEqual(parse(f"{first}no data\n 0%| | 0/1 [00:00<?, ?it/s]{last}").message, "no data")
        self.assertIn("no data", parse(f"{first}no data{last}").message)

    def test_survived_exception_does_not_explain_an_abort(self):
        abort = 'Fatal Python error: Aborted\nStack (most recent call first):\n  File "a.py", line 9 in h\n'
        text = f"{TRACEBACK}OSError: bad image\nWARNING:root:skipping it\n{abort}"
        error = parse_stderr_tail(text.encode(), has_crashed=True)
        self.assertEqual((error.message, error.line), ("none", "a.py:9 in h"))
