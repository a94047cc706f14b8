"""A host applies the controller's grants to its ranks and its guardian, and names the ranks that are slow to stop."""

from twisted.internet.error import ConnectionDone
from twisted.python.failure import Failure

from flodl_tw.core.wire.extensions import UNNEEDED, HangDeclared
from flodl_tw.core.wire.grace import GraceGranted, StillStopping
from flodl_tw.core.wire.interruptions import INTERRUPTING_SIGNALS
from flodl_tw.core.wire.messages import Abort
from flodl_tw.core.wire.notices import DRAFT, ROUND_END, SUMMARY, Notice
from tests.unit.agent.outage_link import ENDED, AgreementTestCase

LONG = GraceGranted(0, 600)


class GraceTestCase(AgreementTestCase):
    def start(self, *, is_explicit=False, **arguments):
        super().start(**arguments)
        self.children.is_grace_explicit = is_explicit

    def assert_grace(self, secs):
        self.assertEqual(self.children.grace, secs)
        self.children.guardian.set_grace.assert_called_with(secs)


class GrantTests(GraceTestCase):
    def test_grant_applies_to_the_stop_that_follows(self):
        self.start()
        self.receive(LONG)
        self.receive(ENDED)
        self.assert_grace(600)
        self.assert_guardian_kills_after(600)
        self.assertEqual(self.list_announcements(), [600])

    def test_grant_extends_a_stop_even_if_contact_is_then_lost(self):
        self.start(pause_secs=200)
        self.signal()
        self.assert_guardian_kills_after(30)
        self.receive(GraceGranted(0, 120))
        self.cut(40)
        self.assert_guardian_kills_after(120)
        self.assertEqual(self.children.requests, ["terminate"])

    def test_hosts_own_period_is_kept(self):
        self.start(is_explicit=True)
        self.receive(LONG)
        self.assert_grace(30)

    def test_grant_of_another_round_is_ignored(self):
        self.start()
        self.receive(GraceGranted(1, 600))
        self.assert_grace(30)

    def test_hung_ranks_get_no_longer_period(self):
        self.start()
        self.receive(HangDeclared(0, None))
        self.receive(LONG)
        self.assertEqual(self.children.grace, 5)

    def test_operators_period_replaces_the_hosts_own_and_the_default(self):
        self.start(is_explicit=True)
        self.receive(GraceGranted(0, 200, is_explicit=True))
        self.receive(LONG)
        self.assert_grace(200)

    def test_operators_period_shortens_a_stop_but_never_prolongs_it(self):
        self.start()
        self.receive(LONG)
        self.receive(ENDED)
        self.wait(40)
        for secs in (5, 300):
            self.receive(GraceGranted(0, secs, is_explicit=True))
            self.assert_grace(45)


class EndedRunTests(GraceTestCase):
    """A scheduler's signal has killed a rank of another host, and the controller has ended the run for that."""

    def abort(self, *, is_unplanned=False):
        for message in (Notice(ROUND_END, is_unplanned=is_unplanned), Notice(DRAFT), Abort("rank 1 got SIGTERM")):
            self.receive(message)

    def test_signal_gets_the_long_period_in_either_order(self):
        for steps in ((self.abort, self.signal), (self.signal, self.abort)):
            self.start()
            steps[0]()
            self.assert_grace(30)
            steps[1]()
            self.assert_grace(600)

    def test_signal_after_a_crash_or_an_eviction_does_not(self):
        for end in (lambda: self.abort(is_unplanned=True), lambda: self.receive(Abort("evicted"))):
            self.start()
            end()
            self.signal()
            self.assert_grace(30)


class InterruptionTests(GraceTestCase):
    def test_only_a_success_keeps_its_leftovers(self):
        for reason in (UNNEEDED, *INTERRUPTING_SIGNALS):
            self.start()
            self.rank.running = False
            self.receive(Abort(reason))
            self.assertEqual(self.children.keeps_leftovers, reason == UNNEEDED)


class ConnectionTests(GraceTestCase):
    def test_connection_outlasts_an_abort_only_in_a_planned_stop(self):
        for messages in ([Abort("over")], [Notice(DRAFT), Abort("over"), Notice(SUMMARY)]):
            for grants in ([], [LONG]):
                with self.subTest(messages=messages, grants=grants):
                    self.start()
                    for message in (*grants, *messages):
                        self.receive(message)
                    self.assertEqual(self.transport.disconnecting, not grants)


class SlowStopTests(GraceTestCase):
    def list_reports(self):
        return [message for message in self.sent if isinstance(message, StillStopping)]

    def test_slow_ranks_are_reported_once_after_30_seconds(self):
        self.start()
        self.receive(LONG)
        self.receive(ENDED)
        self.assertEqual(self.measure(self.list_reports), 30)
        self.wait(100)
        self.assertEqual(self.list_reports(), [StillStopping(0, (0,), 570)])

    def test_nothing_is_reported_once_the_period_has_ended(self):
        self.start()
        self.receive(ENDED)
        self.wait(31)
        self.assertEqual(self.list_reports(), [])

    def test_host_without_a_controller_prints_the_slow_ranks(self):
        self.start()
        self.receive(LONG)
        self.link.connectionLost(Failure(ConnectionDone()))
        self.wait(31)
        self.assertIn("waiting up to 9 min 30 s for rank 0 to save and exit; to end the wait, press", self.lines[-1])
