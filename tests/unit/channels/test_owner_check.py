"""Admission by the user of a host's connection."""

from flodl_tw.core.wire.messages import Accept
from flodl_tw.mux import peeker
from flodl_tw.net.peer_uid import Peer
from flodl_tw.testing import ClockedController
from flodl_tw.web.auth import JobIdentity
from tests.support.in_memory import InMemoryTestCase

TOKEN = bytes(range(16))


class OwnerCheckTests(InMemoryTestCase):
    def join(self, peer, **fields):
        self.patch(peeker, "identify_peer", lambda transport: peer)
        return ClockedController(**fields).dial(token=fields.get("token")).join()

    def list_refused(self, **fields):
        return {peer for peer in Peer if not isinstance(self.join(peer, **fields), Accept)}

    def test_who_is_refused(self):
        self.assertEqual(self.list_refused(), {Peer.OTHER_USER, Peer.UNKNOWN, Peer.REMOTE})
        self.assertEqual(self.list_refused(tunnel_only=True), {Peer.REMOTE})
        self.assertEqual(self.list_refused(open_admission=True), set())
        self.assertEqual(self.list_refused(token=TOKEN), set())
        self.assertEqual(self.list_refused(token=TOKEN, job=JobIdentity("0a", TOKEN)), {Peer.OTHER_USER})

    def test_refusal_names_the_remedies_and_blames_no_unknown_user(self):
        for peer in (Peer.OTHER_USER, Peer.UNKNOWN, Peer.REMOTE):
            reason = self.join(peer).reason
            self.assertRegex(reason, "^not-the-owner: .*--token-file.*--open-admission")
            self.assertEqual("another user" in reason, peer is Peer.OTHER_USER)
