"""Sets of ranks, and their form in a frame."""

import json
import random
from unittest import TestCase

from flodl_tw.core.formatting import format_ranks
from flodl_tw.core.rank_set import ALL_RANKS, MAX_RANKS, MAX_SPANS, RankSet
from flodl_tw.core.wire.rows import to_rank_set


def send(ranks):
    return to_rank_set(*json.loads(json.dumps(RankSet.from_ranks(ranks))))


class RankSetTests(TestCase):
    def test_any_small_set_keeps_its_members_and_its_text(self):
        generator = random.Random(1)
        for _ in range(300):
            ranks = sorted(generator.sample(range(60), generator.randint(1, 60)))
            received = send(reversed(ranks))
            self.assertEqual(received.list_ranks(), ranks)
            self.assertEqual(list(filter(received.includes, range(70))), ranks)
            self.assertEqual(str(received), format_ranks(ranks))

    def test_group_of_a_mesh_needs_one_span(self):
        world = range(16_384)
        for ranks in (world[3::8], world[512:1024], [rank for rank in world if rank % 64 in (8, 9, 10, 11)]):
            received = send(ranks)
            self.assertEqual((len(received.spans), received.list_ranks()), (1, list(ranks)))

    def test_irregular_set_keeps_its_lowest_ranks_and_its_size(self):
        ranks = [number * number for number in range(1000)]
        received = send(ranks)
        known = received.list_ranks()
        self.assertEqual((len(received.spans), known), (MAX_SPANS, ranks[: len(known)]))
        self.assertEqual(str(received), format_ranks(ranks))

    def test_all_ranks(self):
        self.assertEqual(to_rank_set(*json.loads(json.dumps(ALL_RANKS))), ALL_RANKS)
        self.assertEqual((str(ALL_RANKS), ALL_RANKS.includes(7)), ("all ranks", True))

    def test_invalid_spans_are_refused(self):
        for spans in (
            [[0, 1, 0, 2]],
            [[0, 2, 1, 2]],
            [[-1, 1, 1, 1]],
            [[0, 1, 1, MAX_RANKS + 1]],
            [[0, 1, 2, 5], [3, 1, 1, 1]],
            [[0, 1.5, 2, 1]],
            [["0", 1, 1, 1]],
            [[0]],
            7,
        ):
            self.assertRaises((TypeError, ValueError), to_rank_set, 1, spans)
