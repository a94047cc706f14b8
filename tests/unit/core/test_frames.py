"""The frame that locates a crash or a hang."""

import unittest

from flodl_tw.core.frames import StackFrame, select_frame

LIB = "/env/lib/python3.11"
QUEUE, TORCH = f"{LIB}/queue.py", f"{LIB}/site-packages/torch/nn/linear.py"
TRAINER, STUB = f"{LIB}/site-packages/acme/train.py", "/env/bin/acme"


class FrameTests(unittest.TestCase):
    def test_users_frame_or_else_the_innermost_outside_torch_and_the_standard_library(self):
        for files, expected in (
            ((QUEUE, TRAINER, "/home/train.py", "/home/main.py"), "/home/train.py"),
            ((TORCH, QUEUE, TRAINER, STUB), TRAINER),
            ((TORCH, TRAINER, "<frozen runpy>"), TRAINER),
            (("/tmp/torchinductor_me/a.py", TORCH, "<string>"), "<string>"),
            ((f"{LIB}/site-packages/torchtitan/train.py", TORCH), f"{LIB}/site-packages/torchtitan/train.py"),
            ((QUEUE, TORCH, STUB), QUEUE),
        ):
            self.assertEqual(select_frame([StackFrame("f", file, 1) for file in files]).file, expected)
        self.assertIsNone(select_frame(()))

    def test_source_line_is_shown_without_secrets(self):
        frame = StackFrame.sanitized("main", "a.py", "3", '    login(api_key="s3cr3t-value")\n')
        self.assertRegex(str(frame), r'^a.py:3 in main: login\(api_key="(?!s3cr3t)')
