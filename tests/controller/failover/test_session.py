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
