"""An agent's successor waits for the ranks that the controller has lost, and for no others."""

import secrets
import socket
from types import SimpleNamespace
from unittest.mock import Mock, patch

from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread

from flodl_tw.ssh import previous_agent
from flodl_tw.ssh.previous_agent import SuccessorFactory, format_address, wait_for_previous_agent
from tests.support.waiting import ReactorTestCase, waits


def create_workers(*, is_cut_off=False, has_link_ended=False):
    link = SimpleNamespace(ended=has_link_ended, contact=SimpleNamespace(is_cut_off=is_cut_off))
    return SimpleNamespace(link=link, done=Deferred())


class HandoverTests(ReactorTestCase):
    def setUp(self):
        from twisted.internet import reactor

        self.reactor = reactor
        self.address = format_address((secrets.token_hex(), 29500), 0)
        self.stop = Mock()
        self.has_logged = Deferred()
        self.patch(previous_agent, "REPLY_SECS", 60)

    def listen(self, workers):
        SuccessorFactory(lambda: workers, self.stop).listen(self.reactor, self.address)

    def start_successor(self):
        def log(line):
            self.reactor.callFromThread(self.has_logged.callback, line)

        return deferToThread(wait_for_previous_agent, self.address, log)

    def assert_address_is_free(self):
        with socket.socket(socket.AF_UNIX) as sock:
            sock.bind(self.address)

    async def assert_successor_waits(self, workers):
        self.listen(workers)
        waiting = self.start_successor()
        await self.has_logged
        self.stop.assert_called_once()
        self.assertNoResult(waiting)
        workers.done.callback(None)
        self.assertTrue(await waiting)
        self.assert_address_is_free()

    @waits
    async def test_successor_waits_until_the_ranks_of_a_cut_off_agent_have_exited(self):
        await self.assert_successor_waits(create_workers(is_cut_off=True))

    @waits
    async def test_successor_waits_for_ranks_that_are_saving_after_the_agent_has_given_up(self):
        await self.assert_successor_waits(create_workers(has_link_ended=True))

    @waits
    async def test_agent_whose_ranks_the_controller_waits_for_is_left_alone(self):
        for workers in (None, create_workers()):
            self.listen(workers)
            self.assertFalse(await self.start_successor())
            self.stop.assert_not_called()
            self.assertNoResult(self.has_logged)
            self.assert_address_is_free()

    def test_frozen_agent_does_not_keep_its_successor_out(self):
        log = Mock()
        with socket.socket(socket.AF_UNIX) as frozen, patch.object(previous_agent, "REPLY_SECS", 0.01):
            frozen.bind(self.address)
            frozen.listen()
            self.assertFalse(wait_for_previous_agent(self.address, log, has_guardian=lambda: False))
            self.listen(None)
        log.assert_not_called()

    def test_without_an_agent_the_ranks_are_gone_unless_its_guardian_runs(self):
        self.assertTrue(wait_for_previous_agent(self.address, Mock(), has_guardian=lambda: False))
        self.assertFalse(wait_for_previous_agent(self.address, Mock(), has_guardian=lambda: True))

    @waits
    async def test_ranks_that_outlast_the_wait_are_not_taken_for_gone(self):
        self.patch(previous_agent, "EXIT_SECS", 0.01)
        workers = create_workers(is_cut_off=True)
        self.listen(workers)
        self.assertFalse(await deferToThread(wait_for_previous_agent, self.address, Mock(), 0))
        workers.done.callback(None)

    def test_each_line_of_the_hostfile_and_each_controller_has_its_own_address(self):
        places = ((("a", 1), 0), (("a", 1), 1), (("a", 2), 0), (("b", 1), 0))
        self.assertEqual(len({format_address(*place) for place in places}), 4)
