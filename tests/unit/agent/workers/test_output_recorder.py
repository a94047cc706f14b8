"""Merging a rank's two streams."""

import unittest
from unittest import mock

from flodl_tw.agent.workers.output_recorder import OutputRecorder
from flodl_tw.core.output_tail import OutputTail, format_lines


def record(*writes, closes_line=True):
    tail = OutputTail()
    recorder = OutputRecorder(tail)
    for stream, data in writes:
        recorder.feed(stream, data)
        recorder.flush(stream, closes_line=closes_line)
    return format_lines(tail.read(0)[1], "")


class OutputRecorderTests(unittest.TestCase):
    def test_bar_stays_below_the_other_streams_lines(self):
        lines = record((2, b"\r1/9"), (1, b"loss 2\n"), (2, b"\r2/9"), (1, b"loss 1\n"))
        self.assertEqual(lines, ["loss 2", "loss 1", "2/9"])

    def test_bar_does_not_erase_the_other_streams_unfinished_line(self):
        self.assertEqual(record((1, b"loading"), (2, b"\r1/9"), (2, b"\r2/9")), ["loading", "2/9"])

    def test_unfinished_line_does_not_erase_the_other_streams_bar(self):
        self.assertEqual(record((2, b"\r7/9"), (1, b"saving")), ["7/9", "saving"])

    def test_cleared_bar_leaves_no_line(self):
        self.assertEqual(record((2, b"\r1/9\r   \r"), (1, b"a\n"), (1, b"b\n"), (2, b"\r1/9")), ["a", "b", "1/9"])

    def test_idle_bar_does_not_displace_earlier_lines(self):
        self.assertEqual(record((2, b"\r" + b"#" * 200), *[(1, b"loss\n")] * 1500).count("loss"), 1500)

    def test_token_after_a_closed_line_is_hidden(self):
        self.assertEqual(record((1, b"\rshard 3"), (1, b"hf_" + b"aB3d" * 9 + b"\n")), ["shard 3", "(not shown)"])

    def test_token_after_a_moved_bar_is_hidden(self):
        writes = (1, b"\rshard 9"), (2, b"retrying\n"), (1, b"hf_" + b"aB3d" * 9 + b"\n")
        self.assertEqual(record(*writes, closes_line=False), ["retrying", "shard 9", "(not shown)"])

    def test_moved_bar_keeps_a_password_beside_its_name(self):
        writes = (1, b"\rpassword="), (2, b"retrying\n"), (1, b"aB3d9xQ7aB3d\n")
        self.assertEqual(record(*writes, closes_line=False), ["retrying", "password=(not shown)"])

    def test_secret_is_hidden_wherever_the_other_stream_interrupts_its_line(self):
        secret = b"aB3d" * 9
        for form in (b"Bearer %s", b"--password %s", b"password: \x1b[1m%s", b"postgres://u:%s@db", b"hf_%s"):
            text = form % secret + b"\n"
            splits = [(text[:index], text[index:]) for index in range(1, len(text))]
            for first, rest in (*splits, (b"shard 9", text)):
                lines = record((1, b"\r" + first), (2, b"retrying\n"), (1, rest), closes_line=False)
                self.assertNotIn("aB3d", "".join(lines), first)

    def test_only_the_first_line_after_a_moved_bar_is_searched_for_secrets(self):
        writes = (1, b"\rshard 9"), (2, b"retrying\n"), (1, b"done\n" + b"loss 1\n" * 1000)
        with mock.patch("flodl_tw.agent.workers.output_recorder.format_lines", wraps=format_lines) as search:
            lines = record(*writes, closes_line=False)
        self.assertEqual(lines.count("loss 1"), 1000)
        self.assertLess(sum(len(call.args[0]) for call in search.call_args_list), 100)
