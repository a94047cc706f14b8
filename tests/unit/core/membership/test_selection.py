"""Host selection, compared with brute force."""

import random
from collections import namedtuple
from itertools import combinations
from unittest import TestCase

from flodl_tw.core.membership.selection import MAX_SWAPS_PER_SIZE, find_surplus, select_hosts

Host = namedtuple("Host", "index size")


def create_hosts(sizes):
    return [Host(index, size) for index, size in enumerate(sizes)]


def count_ranks(hosts):
    return sum(host.size for host in hosts)


def find_largest(hosts, multiple, measure, limit):
    subsets = (subset for count in range(len(hosts) + 1) for subset in combinations(hosts, count))
    return max(measure(each) for each in subsets if measure(each) <= limit and not count_ranks(each) % multiple)


class SelectionTests(TestCase):
    def compare_with_brute_force(self, measure):
        for seed in range(500):
            rng = random.Random(seed)
            hosts = create_hosts(rng.choices((1, 2, 3, 4, 8), k=rng.randint(1, 7)))
            split, multiple = rng.randint(0, len(hosts)), rng.choice((1, 2, 3, 4, 8))
            world, spares = hosts[:split], hosts[split:]
            limit = rng.randint(max(1, measure(world)), measure(hosts))
            limits = (None, limit) if measure is len else (limit, None)
            case = f"{world=} {spares=} {multiple=} {limit=}"
            chosen = select_hosts(world, spares, multiple, *limits, can_swap=True)
            self.assertCountEqual(chosen, set(chosen) & set(hosts), case)
            self.assertLessEqual(measure(chosen), limit, case)
            usable = set(chosen) - set(find_surplus(chosen, multiple))
            self.assertEqual(count_ranks(usable) % multiple, 0, case)
            self.assertEqual(measure(usable), find_largest(hosts, multiple, measure, limit), case)
            self.assertEqual(select_hosts(world, spares, multiple, *limits, can_swap=False)[:split], world, case)

    def test_world_has_the_most_ranks_within_a_rank_limit(self):
        self.compare_with_brute_force(count_ranks)

    def test_world_has_the_most_hosts_within_a_host_limit(self):
        self.compare_with_brute_force(len)

    def test_spare_that_fits_exactly_is_chosen_without_a_swap(self):
        hosts = create_hosts((2, 2, 1))
        for limits in ((4, None), (None, 2)):
            self.assertEqual(select_hosts(hosts[:1], hosts[1:], 1, *limits, can_swap=False), hosts[:2], limits)

    def test_larger_spare_is_preferred_within_a_host_limit(self):
        for world, spares, expected in (
            ((2,), (1, 2), [2, 2]),
            ((2, 1), (1, 2), [2, 1]),
        ):
            hosts = create_hosts((*world, *spares))
            chosen = select_hosts(hosts[: len(world)], hosts[len(world) :], 1, None, 2, can_swap=True)
            self.assertEqual([host.size for host in chosen], expected)

    def test_many_equal_spares_do_not_hide_the_one_that_fills_the_gap(self):
        count = 10 * MAX_SWAPS_PER_SIZE
        hosts = create_hosts([2] * 2 * count + [3])
        chosen = select_hosts(hosts[:count], hosts[count:], 1, 2 * count + 1, None, can_swap=True)
        self.assertEqual(chosen, [*hosts[: count - 1], hosts[-1]])

    def test_eight_hosts_of_each_of_three_sizes_can_leave_in_one_swap(self):
        *world, spare = create_hosts([1, 2, 3] * 8 + [49])
        self.assertEqual(select_hosts(world, [spare], 1, 49, None, can_swap=True), [spare])

    def test_all_hosts_stay_if_no_selection_reaches_the_rank_multiple(self):
        hosts = create_hosts([1] * (MAX_SWAPS_PER_SIZE + 1))
        multiple = len(hosts) + 1
        self.assertEqual(select_hosts(hosts, [], multiple, None, multiple, can_swap=True), hosts)
