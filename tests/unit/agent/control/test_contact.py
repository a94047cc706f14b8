"""How long an agent keeps its connection to an unreachable controller, and what it says."""

from twisted.internet.error import ConnectionLost

from flodl_tw.agent.control.link import LinkEnded
from flodl_tw.core.outage import TcpStatus
from flodl_tw.core.wire.messages import Abort
from flodl_tw.core.wire.negotiation import JoinOptions
from flodl_tw.net import sockets
from tests.unit.agent.outage_link import OUTAGE_SECS, LinkTestCase


class TimeoutTests(LinkTestCase):
    def test_connection_survives_an_outage_as_long_as_the_timeout(self):
        for secs in (25, OUTAGE_SECS, 300):
            with self.subTest(secs=secs):
                self.connect(secs)
                self.cut(secs)
                self.restore()
                self.wait(10)
                self.assertEqual((self.link.ended, self.link.contact.is_cut_off), (False, False))

    def test_agent_gives_up_within_two_minutes_of_the_timeout(self):
        for secs in (25, 300):
            with self.subTest(secs=secs):
                self.connect(secs)
                self.cut()
                self.assert_between(self.measure(lambda: self.link.ended), secs, secs + 120)
                self.assertEqual(
                    self.successResultOf(self.link.next(0)), LinkEnded("the controller stayed unreachable")
                )
                self.assertEqual((self.transport.aborted, self.clock.getDelayedCalls()), (True, []))

    def test_kernel_does_not_give_up_before_the_agent(self):
        self.connect(300)
        self.assertGreaterEqual(self.tcp.timeout_secs, 300 + 120)

    def test_outages_do_not_add_up(self):
        self.connect()
        for _ in range(3):
            self.cut(45)
            self.restore()
            self.wait(5)
        self.assertFalse(self.link.ended)

    def test_controller_without_an_outage_timeout_leaves_the_old_limit(self):
        self.connect(outage_secs=0)
        self.cut(20)
        self.assertEqual((self.tcp.timeout_secs, self.link.contact.is_cut_off, self.lines), (25, False, []))

    def test_reset_during_an_outage_ends_the_link_at_once(self):
        self.connect()
        self.cut(15)
        self.transport.lose(ConnectionLost())
        self.assertEqual(self.successResultOf(self.link.next(0)), LinkEnded("lost"))
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_later_round_starts_no_second_poll(self):
        self.connect()
        self.link.wait_for_outages(self.log)
        self.transport.lose(ConnectionLost())
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_closed_link_is_not_polled(self):
        self.connect(outage_secs=0)
        self.transport.lose(ConnectionLost())
        self.link.talk.controller_options = JoinOptions(outage_secs=300)
        self.link.wait_for_outages(self.log)
        self.assertEqual(self.clock.getDelayedCalls(), [])


class ContactTests(LinkTestCase):
    def setUp(self):
        self.connect()
        self.contact = self.link.contact

    def test_outage_counts_from_the_last_acknowledgment(self):
        heard_at = self.clock.seconds()
        self.cut(15)
        self.assertEqual(self.contact.cut_off_at, heard_at)

    def test_single_poll_without_a_reply_is_not_an_outage(self):
        statuses = [TcpStatus(), TcpStatus(is_unanswered=True, quiet_secs=30)]
        self.patch(sockets, "read_tcp_status", lambda transport: statuses.pop())
        for _ in range(2):
            self.wait(1)
            self.assertFalse(self.contact.is_cut_off)
        self.assertEqual((statuses, self.lines), ([], []))

    def test_message_from_the_controller_does_not_end_an_outage_in_the_other_direction(self):
        self.cut(15)
        self.receive(Abort("over"))
        self.assertTrue(self.contact.is_cut_off)

    def test_return_is_known_before_the_controllers_first_message_is_delivered(self):
        seen = []
        self.link.deliver_to(lambda event: seen.append(self.contact.is_cut_off))
        self.cut(15)
        self.restore()
        self.assertTrue(self.contact.is_cut_off)
        self.receive(Abort("over"))
        self.assertEqual(seen, [False])

    def test_unreadable_status_does_not_end_an_outage(self):
        self.cut(15)
        self.patch(sockets, "read_tcp_status", lambda transport: None)
        self.wait(2)
        self.receive(Abort("over"))
        self.assertTrue(self.contact.is_cut_off)

    def test_loss_of_contact_and_its_return_are_said_once_per_outage(self):
        for _ in range(2):
            self.lines.clear()
            self.cut(45)
            self.restore()
            self.measure(lambda: self.clock.seconds() % 5 == 0)
            lost, returned = self.lines
            self.assertEqual(lost, "the controller has been unreachable for 10 s; waiting for it for up to 1 min")
            self.assertRegex(returned, r"^the controller is reachable again after 5\d s$")

    def test_brief_outage_is_not_mentioned(self):
        self.cut(7)
        self.restore()
        self.wait(10)
        self.assertEqual(self.lines, [])

    def wrap_counter(self):
        """Make the kernel report no unanswered transmission, although nothing has been acknowledged."""
        read = sockets.read_tcp_status
        self.patch(sockets, "read_tcp_status", lambda transport: TcpStatus(quiet_secs=read(transport).quiet_secs))

    def test_counter_that_wraps_does_not_end_an_outage(self):
        self.cut(30)
        cut_off_at = self.contact.cut_off_at
        self.wrap_counter()
        self.wait(2)
        self.contact.check_return()
        self.assertEqual(self.contact.cut_off_at, cut_off_at)
        self.restore()
        self.wait(1)
        self.assertFalse(self.contact.is_cut_off)

    def test_earlier_data_from_the_controller_does_not_make_a_wrapped_counter_credible(self):
        self.cut(8)
        self.tcp.receive()
        self.wait(22)
        self.wrap_counter()
        self.wait(2)
        self.assertTrue(self.contact.is_cut_off)
