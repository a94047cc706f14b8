"""A host's reaction to its launcher's signals and silence."""

import os
import unittest
from signal import SIGINT, SIGTERM, SIGUSR1
from unittest.mock import Mock, patch

from twisted.internet.task import Clock

from flodl_tw.agent.control.link import JoinLink
from flodl_tw.core.outage import TcpStatus
from flodl_tw.core.run.outage_rule import compute_pause_secs
from flodl_tw.core.wire.negotiation import JoinOptions
from flodl_tw.limits import Limits
from flodl_tw.ssh.host import DROP_SECS, TUNNEL_SECS, ForwardingConsole, LauncherLink, send_keepalive
from flodl_tw.ssh.records import HOST_KEEPALIVE, JOB_ENDED
from flodl_tw.testing import make_hello
from flodl_tw.util.output_writer import OutputWriter


class LauncherLinkTests(unittest.TestCase):
    def setUp(self):
        self.clock, self.raised = Clock(), []
        self.agent, self.sink = Mock(settings=Mock(scale=1)), Mock(broken={}, is_waiting_for_reader=True)
        self.sink.retry = self.sink.broken.pop
        self.link = LauncherLink(has_tunnel=False, seconds=self.clock.seconds)
        patcher = patch("flodl_tw.ssh.host.os", Mock(kill=lambda pid, number: self.raised.append(number)))
        self.addCleanup(patcher.stop)
        patcher.start()

    def send(self, *numbers):
        for number in numbers:
            self.link.handle_line(b"%d\n" % number)

    def wait(self, secs):
        self.clock.advance(secs)
        self.link.check_silence(self.agent, self.sink)

    def test_wait_for_leftovers_is_reported_every_two_seconds(self):
        self.link.send_record = Mock()
        for _ in range(10):
            self.link.handle_leftover_wait()
            self.clock.advance(0.5)
        self.assertEqual(self.link.send_record.call_count, 3)

    def test_end_of_file_stops_the_agent(self):
        self.send(0, SIGUSR1)
        self.link.handle_eof()
        self.assertEqual(self.raised, [SIGUSR1, SIGTERM])

    def test_lost_connection_is_the_cause_of_the_stop(self):
        self.link.handle_eof()
        self.assertTrue(self.link.is_cut_off)

    def test_signal_before_the_end_of_file_remains_the_cause(self):
        self.send(SIGINT)
        self.link.handle_eof()
        self.assertFalse(self.link.is_cut_off)

    def test_holder_of_the_name_is_the_previous_agent(self):
        self.link.log = Mock()
        self.assertEqual([self.link.explain_wait(code, 9, None) for code in ("duplicate-host", "x")], [True, False])
        self.link.log.assert_called_once_with("waiting up to 9 s for its previous agent to exit")

    def test_end_of_file_does_not_cut_a_checkpoint_short(self):
        self.send(SIGINT, SIGINT)
        self.link.handle_eof()
        self.assertEqual(self.raised, [SIGINT, SIGINT])

    def test_signal_that_the_agent_has_also_received_counts_once(self):
        self.link.is_stopping = True
        self.send(SIGTERM)
        self.assertEqual(self.raised, [])
        self.send(SIGTERM)
        self.assertEqual(self.raised, [SIGTERM])

    def test_blocked_output_is_dropped_only_while_the_launcher_is_silent(self):
        for _ in range(3):
            self.send(0)
            self.wait(DROP_SECS - 1)
        self.assertEqual(self.sink.broken, {})
        self.wait(3600)
        self.assertEqual((set(self.sink.broken), self.agent.resume.call_count, self.raised), ({1, 2}, 1, []))
        self.send(0)
        self.wait(1)
        self.assertEqual((self.sink.broken, self.agent.pause.call_count, self.agent.log.call_count), ({}, 1, 1))

    def test_output_stops_blocking_the_ranks_before_their_agent_would_pause_them(self):
        self.wait(compute_pause_secs(Limits().link_stall) - 3)
        self.agent.resume.assert_called_once_with()

    def test_end_of_the_job_stops_only_an_agent_that_the_controller_cannot_tell(self):
        contact, notices = self.agent.workers.link.contact, self.agent.workers.notices
        for number, contact.is_cut_off, notices.is_aborted in (
            (0, True, False),
            (JOB_ENDED, False, False),
            (JOB_ENDED, True, True),
        ):
            self.send(number)
            self.wait(1)
        self.assertEqual(self.raised, [])
        notices.is_aborted = False
        for _ in range(2):
            self.wait(1)
        self.assertEqual(self.raised, [SIGTERM])

    def test_agent_does_not_repeat_the_launchers_account_of_an_outage(self):
        with patch("flodl_tw.ssh.host.os", Mock(environ={})):
            console = ForwardingConsole(self.link)
        console.write = Mock()
        log = Mock(wraps=console.show)
        link = JoinLink(self.clock, Limits(), make_hello(), None)
        link.transport = Mock()
        link.talk = Mock(controller_options=JoinOptions(outage_secs=300))
        with patch("flodl_tw.agent.control.contact.sockets") as sockets:
            link.wait_for_outages(log, is_repeated=self.link.shows_outages)
            for status in (TcpStatus(is_unanswered=True), TcpStatus()):
                sockets.read_tcp_status.return_value = status
                self.clock.pump([1] * 45)
        self.assertEqual((log.call_count, console.write.call_count), (2, 0))

    def test_silence_stops_a_tunneled_agent_once(self):
        self.link = LauncherLink(has_tunnel=True, seconds=self.clock.seconds)
        self.wait(TUNNEL_SECS - 1)
        self.assertEqual(self.raised, [])
        for _ in range(3):
            self.wait(1)
        self.assertEqual(self.raised, [SIGTERM])


class KeepaliveTests(unittest.TestCase):
    def test_keepalive_does_not_count_as_output_that_the_agent_waits_for(self):
        reader, writer = os.pipe()
        self.addCleanup(os.close, reader)
        self.addCleanup(os.close, writer)
        sink = OutputWriter(Mock(), Mock(), Mock())
        with patch("flodl_tw.ssh.host.STDERR", writer):
            send_keepalive(sink)
            self.assertEqual(os.read(reader, 100), HOST_KEEPALIVE)
        sink.close(10)
        self.assertEqual(sink.written, 0)
