"""The interface variables that a host keeps."""

import unittest
from unittest.mock import patch

from flodl_tw.net.interfaces import Interface
from flodl_tw.ssh.bootstrap import select_own_interfaces

GLOO, NCCL = b"GLOO_SOCKET_IFNAME", b"NCCL_SOCKET_IFNAME"
INTERFACES = [
    Interface("lo", "127.0.0.1", True),
    Interface("eno1", "10.0.0.2", True),
    Interface("ib0", "10.1.0.2", True),
]


class InterfaceTests(unittest.TestCase):
    def test_host_keeps_its_value_only_if_the_launchers_matches_nothing(self):
        for name, sent, is_kept in (
            (GLOO, b"eth0", True),
            (GLOO, b"ib", True),
            (GLOO, b"ib0", False),
            (NCCL, b"eth", True),
            (NCCL, b"=ib", True),
            (NCCL, b"eth,ib", False),
            (NCCL, b"^lo,docker", False),
        ):
            with patch("flodl_tw.net.interfaces.list_interfaces", return_value=INTERFACES):
                self.assertEqual(bool(select_own_interfaces({name: b"eno1"}, {name: sent})), is_kept, (name, sent))

    def test_host_without_a_value_takes_the_launchers(self):
        self.assertEqual(select_own_interfaces({}, {GLOO: b"eth0"}), {})
