"""A host whose flodl-tw has another protocol is refused before it can affect the run."""

from flodl_tw.core.wire.framing import JOIN_MAGIC, ZERO_KEY, FrameKind, encode_frame
from flodl_tw.core.wire.messages import Reject, join_payload
from flodl_tw.core.wire.negotiation import NO_OPTIONS, PROTOCOL
from flodl_tw.testing import make_hello
from tests.support.in_memory import InMemoryTestCase
from tests.support.restarts import Cluster

OPTIONS = (b'{"features":["progress","steps"]}', b'{"unhealthy":"Xid 79"}', b'{"features":%d}' % (PROTOCOL + 1))


class OtherProtocolTests(InMemoryTestCase):
    def offer(self, cluster, options):
        payload = join_payload(make_hello("late"), 4) + options + len(options).to_bytes(2, "little") + b"tw-options"
        peer = cluster.harness.dial()
        peer.send(JOIN_MAGIC + encode_frame(ZERO_KEY, 4, FrameKind.JOIN, payload))
        (reply,) = peer.messages()
        self.assertIsInstance(reply, Reject)
        self.assertRegex(reply.reason, "^unspoken-version: .*install the same release")
        self.assertIs(peer.talk.controller_options, NO_OPTIONS)

    def test_host_does_not_grow_a_running_job(self):
        cluster = Cluster("ab", max_ranks=4)
        for options in OPTIONS:
            self.offer(cluster, options)
        self.assertEqual((cluster.play("wait:99").world, cluster.run.rounds.number), ("ab", 0))
        self.assertIn("refused host 'late'", "".join(self.lines()))
        listed = [(each.host, each.refusal.code.value, each.times) for each in cluster.run.window.refused_hosts]
        self.assertEqual(listed, [("'late'", "unspoken-version", len(OPTIONS))])

    def test_host_neither_completes_nor_fails_the_next_world(self):
        cluster = Cluster("ab", restarts=1).play("drop:b")
        for options in OPTIONS:
            self.offer(cluster, options)
        self.assertEqual((cluster.run.window.refused, cluster.play("join:c").world), (0, "ac"))
