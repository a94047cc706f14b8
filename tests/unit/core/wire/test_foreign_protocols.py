"""Detection and reporting of unsupported protocols."""

from unittest import TestCase

from flodl_tw.core.errors import WireError
from flodl_tw.core.wire.foreign_protocols import identify_protocol
from flodl_tw.core.wire.join_client import JoinClient


class ForeignProtocolTests(TestCase):
    def test_prefix_determines_the_label(self) -> None:
        for prefix, label in ((b"\3\5\0\0", "old torch"), (b"SSH-", "SSH"), (b"zzzz", "noise")):
            self.assertEqual(identify_protocol(prefix).label, label)

    def test_join_client_names_a_foreign_server(self) -> None:
        client = JoinClient()
        with self.assertRaises(WireError) as caught:
            client.feed(b"SSH-2.0-OpenSSH_9.6 Debian-3\r\n")
        self.assertIn("SSH", client.describe_error(caught.exception))
