"""A session whose host is disconnected."""

import unittest
from unittest import mock

from flodl_tw.core.failover.record import SessionState
from flodl_tw.core.failover.session import HostSession


class DisconnectedHostTests(unittest.TestCase):
    def test_assignment_is_sent_when_the_host_resumes(self) -> None:
        run, member, connection = mock.Mock(), mock.Mock(), mock.Mock()
        run.round.members = {member: range(2)}
        session = HostSession(mock.Mock(seconds=lambda: 0), SessionState("a", bytes(16), 30, 60), run, member)
        session.poll_eof()
        session.send_world(run.round.world, member, range(2))
        self.assertTrue(session.is_away)
        session.attach(connection, 0)
        connection.send_world.assert_called_once_with(run.round.world, member, range(2))

    def test_host_that_resumes_gets_an_abort_only_once_it_is_saved(self) -> None:
        state, connection = SessionState("a", bytes(16), 30, 60), mock.Mock()
        session = HostSession(mock.Mock(seconds=lambda: 0), state, mock.Mock(), mock.Mock())
        session.send_abort("bad data")
        session.attach(connection, 0)
        connection.write_abort.assert_not_called()
        session.commit(state)
        connection.write_abort.assert_called_once_with("bad data")

    def test_eviction_without_a_lease_or_a_connection_removes_the_session(self) -> None:
        owner, run = mock.Mock(seconds=lambda: 0), mock.Mock(state=mock.Mock(has_ended=False))
        session = HostSession(owner, SessionState("a", bytes(16), 30), run, mock.Mock())
        session.send_abort("evicted")
        owner.remove.assert_called_once_with(session)
        owner.request_save.assert_not_called()

    def test_user_is_known_only_while_the_host_is_connected(self) -> None:
        session = HostSession(mock.Mock(seconds=lambda: 0), SessionState("a", bytes(16), 30, 60), mock.Mock(), None)
        self.assertIsNone(session.find_peer_uid())
        session.connection = mock.Mock(find_peer_uid=lambda: 7)
        self.assertEqual(session.find_peer_uid(), 7)
