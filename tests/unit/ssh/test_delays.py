"""A job whose hosts wait for an earlier launch neither starts without them nor times out."""

from flodl_tw.ssh.records import DELAYED
from tests.unit.ssh.cases import FleetTestCase


class DelayTests(FleetTestCase):
    def delay(self, session, secs=900):
        session.get_ready()
        session.say(DELAYED, pid=4711, secs=secs)

    def assert_waits(self, secs):
        self.clock.pump([10] * (secs // 10))
        self.assertIsNone(self.state.closed_phase)

    def assert_trains(self, names):
        self.advance(2)
        self.assertEqual(sorted(member.host for member in self.harness.controller.run.round.members), list(names))

    def test_wait_does_not_count_toward_the_join_timeout(self):
        first, second = self.start("ab")
        self.join(first)
        self.delay(second)
        self.assert_waits(1400)
        self.join(second)
        self.assert_trains("ab")
        self.assertRegex(self.text, r"b: .*\(PID 4711\).* 15 min")

    def test_elastic_job_waits_for_the_host(self):
        first, second, third = self.start("abc", is_elastic=True)
        self.delay(third)
        self.join(first)
        self.join(second)
        self.assert_waits(800)
        self.join(third)
        self.assert_trains("abc")

    def test_spare_replaces_a_host_that_fails_after_the_join_timeout(self):
        first, second, spare = self.start("abc")
        spare.get_ready()
        self.join(first)
        self.delay(second)
        self.assert_waits(800)
        second.exit(255)
        self.assert_waits(30)
        self.join(spare)
        self.assert_trains("ac")

    def test_host_that_never_joins_still_ends_the_job(self):
        first, second = self.start("ab")
        self.join(first)
        self.delay(second)
        self.clock.pump([10] * 152)
        self.assertTrue(self.state.has_ended)

    def test_only_the_hosts_of_the_first_world_wait(self):
        first, second, spare = self.start("abc")
        spare.get_ready()
        self.join(first)
        self.join(second)
        self.assertIn(b'"is_starting": true', b"".join(first.sent))
        self.assertIn(b'"is_starting": false', b"".join(spare.sent))

    def test_many_delays_fill_few_lines(self):
        session, _ = self.start("ab")
        session.get_ready()
        for secs in (-1, 10**400, "soon"):
            session.say(DELAYED, pid=1, secs=secs)
        for pid in range(2048):
            session.say(DELAYED, pid=pid, secs=60)
        self.advance(1)
        self.assertEqual((self.text.count("(PID"), self.text.count("more hosts")), (8, 1))
