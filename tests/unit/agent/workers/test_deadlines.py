"""The guardian's watchdog and lease rules."""

from __future__ import annotations

import unittest

from flodl_tw.agent.workers.guardian import Deadlines


class DeadlineTests(unittest.TestCase):
    def setUp(self) -> None:
        self.deadlines = Deadlines(30)

    def poll(self, *times: float, is_suspended: bool = False) -> list[bool]:
        return [self.deadlines.poll(now, is_suspended=is_suspended) for now in times]

    def test_watchdog_expires_unless_renewed(self) -> None:
        self.deadlines.set_watchdog(3000)
        self.assertEqual(self.poll(1, 2), [False, False])
        self.deadlines.set_watchdog(3000)
        self.assertEqual(self.poll(3, 4, 5), [False, False, True])
        self.deadlines.set_watchdog(0)
        self.assertFalse(self.deadlines.is_set)

    def test_watchdog_pauses_while_the_guardian_or_the_ranks_are_suspended(self) -> None:
        self.deadlines.set_watchdog(3000)
        self.assertEqual(self.poll(1, 5000), [False, False])
        self.assertFalse(any(self.poll(*range(5001, 5100), is_suspended=True)))
        self.assertEqual(self.poll(5100), [True])

    def test_lease_and_its_grace_period_run_during_a_suspension(self) -> None:
        self.deadlines.set_terminate_time(60_000)
        self.assertEqual(self.poll(59, 60, is_suspended=True), [False, True])
        self.assertEqual([self.deadlines.get_grace(now) for now in (0, 70, 500)], [30, 20, 0])

    def test_kill_time_has_no_grace_period(self) -> None:
        self.deadlines.set_kill_time(90_000)
        self.assertEqual(self.poll(89, 90), [False, True])
        self.assertEqual(self.deadlines.get_grace(90), 0)
