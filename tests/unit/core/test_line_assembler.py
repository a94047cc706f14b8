"""Assembling whole lines, as seen through the recorder that merges a rank's two streams."""

import random
import unittest
from itertools import pairwise
from unittest import mock

from flodl_tw.agent.workers.output_recorder import OutputRecorder
from flodl_tw.core.line_assembler import LineAssembler
from flodl_tw.core.long_lines import MAX_LINE_BYTES
from flodl_tw.core.output_tail import find_bar, format_lines

SECRET = b"aB3d" * 9
FORMS = (b"Bearer %s", b"--password %s", b"password: \x1b[1m%s", b"postgres://u:%s@db", b"hf_%s", b"/a?token=%s")
CONTROLS = (b"\n", b"\n", b"\r", b"\r\n", b"\x1b[A", b"\x1b[A\n", b"\x1b[0m", b"\r   \r")


def feed(*writes):
    recorder = OutputRecorder()
    for stream, data in writes:
        recorder.feed(stream, data)
    return recorder


def show(recorder):
    return format_lines(recorder.read_lines(0)[1], "")


def record(*writes):
    return show(feed(*writes))


def draw(text, depth=0):
    """Return what tqdm writes for a bar at this depth."""
    return 2, b"\n" * depth + b"\r" + text.encode() + b"\x1b[A" * depth


class Follower:
    """Reads as ``logs --follow`` and the dashboard do."""

    def __init__(self, recorder):
        self.recorder = recorder
        self.offset = 0
        self.finished = []

    def poll(self):
        start, data = self.recorder.read(self.offset)
        lines = format_lines(data, "")
        self.finished += lines[:-1] if find_bar(data) < len(data) else lines
        self.offset = start + find_bar(data)


class OutputRecorderTests(unittest.TestCase):
    def test_bar_stays_below_the_other_streams_lines(self):
        lines = record((2, b"\r1/9"), (1, b"loss 2\n"), (2, b"\r2/9"), (1, b"loss 1\n"))
        self.assertEqual(lines, ["loss 2", "loss 1", "2/9"])

    def test_unfinished_lines_share_a_line_until_the_streams_close(self):
        recorder = feed((1, b"loading"), (2, b"\r1/9"), (2, b"\r2/9"))
        self.assertEqual(show(recorder), ["loading  2/9"])
        recorder.finish()
        self.assertEqual(show(recorder), ["loading", "2/9"])

    def test_open_quote_does_not_expose_the_other_streams_secret(self):
        (line,) = record((1, b'api_key="x7Kq9mZ2'), (2, b'password="%s"' % SECRET))
        self.assertNotIn("aB3d", line)

    def test_cleared_bar_leaves_no_line(self):
        self.assertEqual(record((2, b"\r1/9\r   \r"), (1, b"a\n"), (1, b"b\n"), (2, b"\r1/9")), ["a", "b", "1/9"])

    def test_stray_return_and_crlf_lose_no_text(self):
        self.assertEqual(record((1, b"label cat\r in row 17\ndone\r\n\r\n")), ["label cat", " in row 17", "done", ""])

    def test_bar_stores_one_state_per_read(self):
        recorder = feed((1, b"loss\n"), *(draw(f"{step}/9999") for step in range(9999)))
        for _ in range(2):
            self.assertEqual(recorder.read(0), (0, b"loss\n\r9998/9999"))

    def test_nested_bar_stores_no_states(self):
        for depth in (1, 2, 5):
            lines = record(draw("epoch 1"), *(draw(f"batch {step}", depth) for step in range(500)))
            self.assertEqual(lines, ["epoch 1", *[""] * (depth - 1), "batch 499"])

    def test_bars_that_take_turns_store_no_states(self):
        writes = [draw(f"{name} {step}", depth) for step in range(500) for depth, name in enumerate("abc")]
        self.assertEqual(record(*writes), ["a 0", "a 499  c 499"])

    def test_messages_between_nested_bars_are_kept(self):
        writes = []
        for step in range(3):
            writes += [draw("outer"), draw("inner", 1), (2, b" logged %d\n" % step)]
            writes += [draw("inner", 1), draw("outer"), (2, b" warned %d\n" % step), draw("inner", 1)]
            writes += [draw("     \r"), draw("     \r", 1), (2, b"written %d\n" % step)]
        text = "\n".join(record(*writes))
        self.assertEqual([text.count(word) for word in ("logged", "warned", "written")], [3, 3, 3])

    def test_finished_outer_bar_stays_above_later_lines(self):
        lines = record(draw("5%"), draw("eval", 1), draw("100%"), (2, b"\n"), (1, b"accuracy\n"))
        self.assertEqual(lines, ["5%", "100%", "accuracy"])

    def test_growing_line_is_stored_once(self):
        recorder = feed((1, b"loss\n"))
        follower = Follower(recorder)
        for _ in range(200):
            recorder.feed(1, b"." * 10)
            follower.poll()
        self.assertEqual(recorder.read(0), (0, b"loss\n\r" + b"." * 2000))

    def test_reader_that_does_not_reread_a_line_still_gets_its_start(self):
        recorder = feed((1, b"loading"))
        show(recorder)
        offset = recorder.end
        recorder.feed(1, b" shard 3")
        show(recorder)
        self.assertEqual(format_lines(recorder.read(offset)[1], ""), ["loading shard 3"])

    def test_long_lines_are_redacted_only_if_they_are_read(self):
        with mock.patch("flodl_tw.core.long_lines.redact_parts", side_effect=list) as redact:
            recorder = feed(*((1, b"%d" % number + b"x" * MAX_LINE_BYTES + b"\n") for number in range(200)))
            redact.assert_not_called()
            self.assertEqual([int(line[:3]) for line in show(recorder)], list(range(197, 200)))
        # When a round ends, the agent reads every rank at once, while the controller waits.
        self.assertLessEqual(redact.call_count, 10)

    def test_unread_lines_keep_their_offsets(self):
        lines = [b"step %d\n" % step for step in range(10_000)]
        start, data = feed(*((1, line) for line in lines)).read(0)
        self.assertEqual((data, len(data)), (b"".join(lines)[start:], 64 * 1024))

    def test_line_at_the_limit_stays_whole(self):
        for end in (b"", b"\n", b"\r\n"):
            self.assertEqual(record((1, b"x" * MAX_LINE_BYTES + end)), ["x" * MAX_LINE_BYTES])

    def test_longer_line_keeps_its_start_and_its_newest_text(self):
        for end in (b"", b"\n"):
            lines = record((1, b"loss\nstart"), *[(1, b"x" * 8000)] * 50, (1, b"y" * 1024 + end))
            self.assertEqual(lines, ["loss", f"{'start':x<1024} … {'y' * 1024}"])


def generate_stream(rng, word):
    """Return output in which each piece of text has ``word``."""
    pieces = []
    for number in range(rng.randrange(40)):
        text = b" %s%d \xc3\xa9 " % (word, number)
        secret = text + rng.choice(FORMS) % SECRET + b" "
        pieces.append(rng.choice((text, secret, b"\n\r" + text + b"\x1b[A", *rng.choices(CONTROLS, k=3))))
    if rng.random() < 0.1:
        long_line = (b" %s " % word + rng.choice(FORMS) % SECRET + b" " * rng.randrange(60, 90)) * 500
        pieces.insert(rng.randint(0, len(pieces)), long_line)
    return b"".join(pieces)


def split(rng, data):
    cuts = sorted(rng.choices(range(len(data) + 1), k=rng.choice((2, 20, 200))))
    return [data[start:end] for start, end in pairwise([0, *cuts, len(data)])]


def record_alone(data):
    recorder = feed((1, data))
    recorder.finish()
    return show(recorder)


class PropertyTests(unittest.TestCase):
    def test_lines_do_not_depend_on_the_sizes_of_the_writes(self):
        for seed in range(300):
            rng = random.Random(seed)
            data = generate_stream(rng, b"out")
            whole = LineAssembler()
            pieces = LineAssembler()
            self.assertEqual(b"".join(map(pieces.feed, split(rng, data))), whole.feed(data), seed)
            self.assertEqual(pieces.peek(), whole.peek(), seed)

    def test_lines_and_their_secrets_do_not_depend_on_the_other_stream_or_on_reads(self):
        for seed in range(200):
            rng = random.Random(seed)
            streams = {1: generate_stream(rng, b"out"), 2: generate_stream(rng, b"err")}
            writes = {stream: split(rng, data) for stream, data in streams.items()}
            order = [stream for stream in writes for _ in writes[stream]]
            rng.shuffle(order)

            recorder = OutputRecorder()
            follower = Follower(recorder)
            for stream in order:
                recorder.feed(stream, writes[stream].pop(0))
                if rng.random() < 5 / len(order):
                    follower.poll()
            recorder.finish()
            follower.poll()

            lines = follower.finished
            expected = record_alone(streams[1]) + record_alone(streams[2])
            self.assertCountEqual(lines, expected, seed)
            for word in ("out", "err"):
                self.assertEqual([line for line in lines if word in line], [line for line in expected if word in line])
            self.assertNotIn("B3", "".join(lines), seed)
