"""The owners of real sockets, through ``sock_diag`` and through ``/proc``."""

import errno
import os
import socket
import unittest
from types import SimpleNamespace
from unittest.mock import Mock, patch

from twisted.internet.tcp import Server
from twisted.internet.testing import MemoryReactor, StringTransport

from flodl_tw.net import socket_table
from flodl_tw.net.peer_rank import is_own_client, is_own_connection
from flodl_tw.net.peer_uid import Peer, check_server, identify_peer
from flodl_tw.net.socket_table import Socket, find_connection, find_listener
from flodl_tw.util import proc
from tests.support.capabilities import has_ipv6

USER, STRANGER, OVERFLOW = 4711, 4712, 65534


def describe(sock):
    return Socket(os.geteuid(), os.fstat(sock.fileno()).st_ino)


def list_ends(sock):
    return sock.getsockname()[:2], sock.getpeername()[:2]


class SocketTestCase(unittest.TestCase):
    def use(self, context):
        self.addCleanup(context.__exit__, None, None, None)
        return context.__enter__()

    def connect(self, interface="127.0.0.1", address="127.0.0.1"):
        is_ipv6 = ":" in interface
        family = socket.AF_INET6 if is_ipv6 else socket.AF_INET
        self.listener = self.use(socket.create_server((interface, 0), family=family, dualstack_ipv6=is_ipv6))
        self.client = self.use(socket.create_connection((address, self.listener.getsockname()[1])))
        self.accepted = self.use(self.listener.accept()[0])
        self.transport = Server(self.accepted, Mock(), ("", 0), None, 0, MemoryReactor())

    def hide_table(self):
        self.use(patch.object(socket_table, "_query", return_value=None))
        self.use(patch.object(proc, "TCP_TABLES", ()))

    def show_user(self, uid, own_uid=USER):
        """Make every socket another process's, with this user ID, in a user namespace."""
        self.use(patch.object(socket_table, "Socket", lambda _, inode: Socket(uid, inode)))
        self.use(patch.object(os, "geteuid", return_value=own_uid))
        self.use(patch.multiple(proc, read_overflow_uid=lambda: OVERFLOW, maps_all_users=bool, list_pids=list))


class LookupTests(SocketTestCase):
    def check_lookups(self):
        pairs = [("127.0.0.1", "127.0.0.1")]
        if has_ipv6():
            pairs += [("::1", "::1"), ("::ffff:127.0.0.1", "127.0.0.1")]
        for interface, address in pairs:
            self.connect(interface, address)
            local, remote = list_ends(self.accepted)
            self.assertEqual(find_connection(remote, local), describe(self.client))
            self.assertEqual(find_listener(local), describe(self.listener))
            self.assertIsNone(find_connection(local, (remote[0], 1)))
            # The kernel reports the remains of a closed socket as root's.
            self.client.close()
            self.assertIsNone(find_connection(remote, local))

    def test_lookups(self):
        self.check_lookups()

    def test_lookups_without_sock_diag(self):
        self.use(patch.object(socket_table, "_NETLINK_SOCK_DIAG", 1 << 20))
        self.check_lookups()

    def test_sock_diag_does_not_read_the_whole_table(self):
        self.connect()
        if socket_table._query(*list_ends(self.client), is_listener=False) is None:
            self.skipTest("this kernel has no sock_diag")
        with patch.object(proc, "find_sockets", self.fail):
            self.assertIs(identify_peer(self.transport), Peer.OWNER)


class UserTests(SocketTestCase):
    def setUp(self):
        self.connect()

    def is_own_connection(self):
        return is_own_connection(self.client, self.client.getsockname(), "")

    def test_owner_and_root(self):
        for uid in (USER, 0):
            self.show_user(uid)
            self.assertIs(identify_peer(self.transport), Peer.OWNER)
            self.assertEqual((is_own_client(self.transport), self.is_own_connection()), (True, True))
            self.assertIsNone(check_server(self.client, has_token=False))

    def test_other_user(self):
        self.show_user(STRANGER)
        self.assertIs(identify_peer(self.transport), Peer.OTHER_USER)
        self.assertEqual((is_own_client(self.transport), self.is_own_connection()), (False, False))
        self.assertIn("another user", check_server(self.client, has_token=True))

    def test_overflow_id_proves_nothing_even_if_it_is_this_users(self):
        for own_uid in (USER, OVERFLOW):
            self.show_user(OVERFLOW, own_uid)
            self.assertIs(identify_peer(self.transport), Peer.UNKNOWN)
            self.assertEqual((is_own_client(self.transport), self.is_own_connection()), (False, False))
            self.assertIn("only a token", check_server(self.client, has_token=False))
            self.assertIsNone(check_server(self.client, has_token=True))

    def test_overflow_id_is_a_user_outside_user_namespaces(self):
        self.show_user(OVERFLOW, OVERFLOW)
        with patch.object(proc, "maps_all_users", return_value=True):
            self.assertIs(identify_peer(self.transport), Peer.OWNER)

    def test_without_a_table_nobody_is_the_owner_but_the_store_stays_usable(self):
        self.hide_table()
        self.assertIs(identify_peer(self.transport), Peer.UNKNOWN)
        self.assertEqual((is_own_client(self.transport), self.is_own_connection()), (True, True))
        self.assertIn("only a token", check_server(self.client, has_token=False))

    def test_closed_client_does_not_pass_for_a_missing_table(self):
        with socket.create_connection(self.client.getpeername()) as control:
            source = self.client.getsockname()
            self.client.close()
            self.assertEqual((is_own_client(self.transport), is_own_connection(control, source, "")), (False, False))

    def test_lack_of_descriptors_does_not_pass_for_a_missing_table(self):
        self.use(patch.object(proc, "TCP_TABLES", ()))
        exhausted = Mock(side_effect=OSError(errno.EMFILE, "too many open files"))
        self.use(patch.object(socket_table, "socket", SimpleNamespace(**{**vars(socket), "socket": exhausted})))
        self.assertEqual((is_own_client(self.transport), self.is_own_connection()), (False, False))

    def test_same_port_toward_another_address_is_another_connection(self):
        self.assertFalse(is_own_connection(self.client, self.client.getsockname(), "127.0.0.2"))

    def test_closed_transport_is_not_one_in_memory(self):
        del self.transport.socket
        self.assertEqual(list(map(identify_peer, (self.transport, StringTransport()))), [Peer.UNKNOWN, Peer.NO_SOCKET])
