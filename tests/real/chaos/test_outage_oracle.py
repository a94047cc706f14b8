"""The outages that may cost a restart, on written records. These tests start no process."""

import unittest
from types import SimpleNamespace
from unittest.mock import Mock

from tests.real.chaos.oracle import can_give_up
from tests.real.chaos.plan import Options

RECONNECTED_AT = 100


class WaitingHostTests(unittest.TestCase):
    """The controller's machine has member a. It is cut off from member b and the spare, and cannot replace b then."""

    def can_give_up(self, *events):
        a, b, spare = (Mock(host=host, size=1, was_refused=False) for host in "abs")
        options = Options(hosts=(1, 1), max_restarts=1, timeout_scale=0.4)
        job = SimpleNamespace(options=options, nodes=[a, b, spare], controller=a, read_events=lambda: events)
        return can_give_up(job, Mock(blocks_ranks=True), 12, [a, b], [b, spare], RECONNECTED_AT)

    def test_spare_may_win_the_race_once_the_network_has_returned(self):
        self.assertTrue(self.can_give_up({"event": "host-lost", "host": "b", "time": 100.4}))

    def test_round_may_not_end_during_the_outage(self):
        self.assertFalse(self.can_give_up({"event": "round-over", "time": 99}))
        lost = {"event": "host-lost", "host": "b", "time": 99}
        self.assertFalse(self.can_give_up(lost, {"event": "round-over", "time": 101}))

    def test_round_that_continues_is_still_checked(self):
        self.assertFalse(self.can_give_up())
