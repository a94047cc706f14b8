"""``drop_stale_events`` wraps the reactor's private ``_poller``, and reads its ``_selectables``."""

import os
import socket
from unittest import mock

from twisted.internet.epollreactor import EPollReactor
from twisted.internet.pollreactor import PollReactor
from twisted.internet.selectreactor import SelectReactor
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.util.process import drop_stale_events


class ReactorTestCase(SynchronousTestCase):
    def create_reactor(self, reactor_class):
        reactor = reactor_class()
        self.addCleanup(reactor.waker.connectionLost, None)
        if reactor_class is EPollReactor:
            self.addCleanup(reactor._poller.close)
        return reactor

    def open_pair(self):
        pair = socket.socketpair()
        for end in pair:
            self.addCleanup(end.close)
        return pair

    def create_owner(self, sock):
        owner = mock.Mock(["fileno", "logPrefix", "doRead", "doWrite", "connectionLost"])
        owner.fileno = sock.fileno
        owner.logPrefix = str
        owner.doRead.return_value = None
        owner.doWrite.return_value = None
        return owner

    def add_ready_reader(self, reactor):
        local, peer = self.open_pair()
        peer.sendall(b"x")
        reader = self.create_owner(local)
        reactor.addReader(reader)
        return reader


class EpollTests(ReactorTestCase):
    reactor_class = EPollReactor

    def setUp(self):
        self.reactor = self.create_reactor(self.reactor_class)

    def reuse_descriptor(self, *, is_hung_up=False):
        """Give the number of a descriptor with a pending event to a readable socket, and return the two owners."""
        old, old_peer = self.open_pair()
        new, new_peer = self.open_pair()
        new_peer.sendall(b"x")
        first = self.create_owner(old)
        second = self.create_owner(old)

        def replace():
            self.reactor.removeReader(trigger)
            self.reactor.removeWriter(first)
            os.dup2(new.fileno(), old.fileno())
            self.reactor.addReader(second)

        # Both pollers report these two events in the order of their registration.
        trigger = self.add_ready_reader(self.reactor)
        trigger.doRead.side_effect = replace
        self.reactor.addWriter(first)
        if is_hung_up:
            old_peer.close()
        self.reactor.doIteration(0)
        return first, second

    def test_twisted_gives_the_event_to_the_new_owner(self):
        # If this fails, Twisted has fixed the race, and drop_stale_events can go once that release is the minimum.
        _, second = self.reuse_descriptor()
        second.doWrite.assert_called_once()

    def test_new_owner_gets_only_its_own_events(self):
        drop_stale_events(self.reactor)
        first, second = self.reuse_descriptor()
        self.assertEqual((first.method_calls, second.method_calls), ([], []))
        self.reactor.doIteration(0)
        self.assertEqual(second.method_calls, [mock.call.doRead()])

    def test_hang_up_does_not_reach_the_new_owner(self):
        drop_stale_events(self.reactor)
        _, second = self.reuse_descriptor(is_hung_up=True)
        self.assertEqual(second.method_calls, [])

    def test_other_events_are_delivered_alone_or_in_a_batch(self):
        drop_stale_events(self.reactor)
        readers = []
        for _ in range(3):
            readers.append(self.add_ready_reader(self.reactor))
            self.reactor.doIteration(0)
        self.assertEqual([reader.doRead.call_count for reader in readers], [3, 2, 1])


class PollTests(EpollTests):
    reactor_class = PollReactor


class UnknownReactorTests(ReactorTestCase):
    def assert_is_unchanged(self, reactor):
        before = dict(vars(reactor))
        drop_stale_events(reactor)
        self.assertEqual(vars(reactor), before)

    def test_select_reactor_is_unchanged(self):
        self.assert_is_unchanged(self.create_reactor(SelectReactor))

    def test_twisted_that_renames_an_attribute_is_unchanged(self):
        for name in ("_poller", "_selectables"):
            reactor = self.create_reactor(EPollReactor)
            delattr(reactor, name)
            self.assert_is_unchanged(reactor)
