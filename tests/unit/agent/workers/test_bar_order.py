"""The order of lines on stdout and a progress bar on stderr, however the reads fall."""

from functools import partial
from itertools import combinations, islice, pairwise, repeat
from unittest import TestCase
from unittest.mock import Mock

from hypothesis import given
from hypothesis import strategies as st

from flodl_tw.agent.workers.output import BarInterleaver
from flodl_tw.agent.workers.processes import Child
from flodl_tw.util.output_writer import STDERR, STDOUT

CLEAR, BAR = b"\r     \r", b"\r  5%|#"
INNER_CLEAR, INNER_BAR = b"\n" + CLEAR + b"\x1b[A", b"\n" + BAR + b"\x1b[A"


def replay(batches, order=(STDOUT, STDERR)):
    """Return the pieces that the console gets if each batch of writes is read at once."""
    interleaver, pieces = BarInterleaver(), []
    for batch in batches:
        output = {stream: b"".join(data for number, data in batch if number == stream) for stream in order}
        pieces += interleaver.interleave({stream: data for stream, data in output.items() if data})
    return pieces


def join(pieces, streams=(STDOUT, STDERR)):
    return b"".join(data for stream, data in pieces if stream in streams)


def read_batch(writes, writes_per_read):
    """Return the pieces that the agent handles in one reactor turn, while a rank writes between its reads."""
    writes = iter(writes)
    unread = {STDOUT: b"", STDERR: b""}
    pieces = []

    def read(stream):
        for number, data in islice(writes, writes_per_read):
            unread[number] += data
        if data := unread[stream]:
            unread[stream] = b""
            child.childDataReceived(stream, data)

    child = Child(Mock(bytes_received=0), "", {})
    child.terminals = dict.fromkeys(unread)
    child.process = Mock(pipes={stream: Mock(doRead=partial(read, stream)) for stream in unread})
    child._handle_output = lambda stream, data: pieces.append((stream, data))
    read(STDERR)
    return pieces


class BatchTests(TestCase):
    def test_burst_keeps_its_order_while_the_rank_is_still_writing(self):
        writes = [(STDERR, CLEAR), (STDOUT, b"line\n"), (STDERR, BAR)] * 40
        for writes_per_read in range(1, 8):
            self.assertEqual(join(read_batch(writes, writes_per_read)), join(writes), writes_per_read)

    def test_flood_does_not_hold_up_the_reactor(self):
        for size, limit in ((1, 300), (2048, 40_000)):
            pieces = read_batch(repeat((STDERR, b"x" * size), 1000), 1)
            self.assertIn(len(join(pieces)), range(size, limit))


class BarOrderTests(TestCase):
    def test_lines_fall_between_the_clearing_and_the_redrawing(self):
        for clear, bar in (
            (CLEAR, BAR),
            (CLEAR + INNER_CLEAR, BAR + INNER_BAR),
            (INNER_CLEAR + CLEAR, INNER_BAR + BAR),
        ):
            writes = [(STDERR, clear), (STDOUT, b"line\n"), (STDERR, bar)] * 3
            for cuts in combinations(range(len(writes)), 3):
                batches = [writes[start:end] for start, end in pairwise([0, *cuts, None])]
                self.assertEqual(join(replay(batches, (STDERR, STDOUT))), join(writes), (clear, cuts))

    def test_message_of_several_lines_stays_together(self):
        writes = [(STDERR, BAR + CLEAR), (STDOUT, b"one\ntwo\n"), (STDERR, BAR)]
        self.assertEqual(replay([writes]), writes)

    def test_without_a_cleared_bar_the_stream_that_was_read_first_leads(self):
        writes = [(STDERR, b"warning\r\n\r\n" + BAR), (STDOUT, b"line\n")]
        self.assertEqual(replay([writes], (STDERR, STDOUT)), writes)
        self.assertEqual(replay([writes]), writes[::-1])

    @given(st.lists(st.lists(st.tuples(st.sampled_from([1, 2]), st.sampled_from([CLEAR, BAR, b"\r", b"\n", b"x"])))))
    def test_each_stream_is_unchanged(self, batches):
        writes = [write for batch in batches for write in batch]
        for stream in (STDOUT, STDERR):
            self.assertEqual(join(replay(batches), [stream]), join(writes, [stream]))
