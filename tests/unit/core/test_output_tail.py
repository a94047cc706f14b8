"""Progress bars in a rank's output."""

import unittest

from flodl_tw.core.output_tail import find_bar, format_lines

CASES = (
    ([b"bad label cat\r in row 17\n"], ["bad label cat", " in row 17"]),
    ([b"loss\n", b"\r1/9", b"\r2/", b"9"], ["loss", "2/9"]),
    ([b"1/9\r", b"2/9\r", b"\n", b"\n", b"done\r\n"], ["2/9", "", "done"]),
    ([b"\r1/9", b"\r   \r", b"loss\n", b"\r\x1b[32m2/9", b"\r\x1b[0m"], ["loss", "2/9"]),
    ([b"\r1/9", b"\n\reval 1\x1b[A", b"\n\reval 2\x1b[A", b"\n\reval 3\x1b[A"], ["1/9", "eval 3"]),
)


class RedrawTests(unittest.TestCase):
    def test_only_the_last_state_remains(self):
        for writes, expected in CASES:
            self.assertEqual(format_lines(b"".join(writes), ""), expected)

    def test_client_that_reads_the_bar_again_sees_the_same_lines(self):
        for writes, expected in CASES:
            unread = b""
            shown = []
            for data in writes:
                shown = (shown[:-1] if unread else shown) + format_lines(unread + data, "")
                unread = (unread + data)[find_bar(unread + data) :]
            self.assertEqual(shown, expected)
