"""An in-memory cluster whose hosts join with a flodl-tw agent's options."""

from __future__ import annotations

from flodl_tw.core.wire.extensions import Present, RollCall
from flodl_tw.core.wire.negotiation import ALL_FEATURES, JoinOptions
from flodl_tw.testing import make_hello
from tests.support.restarts import Cluster

STOP_GRACE = 20


class AgentCluster(Cluster):
    """Its hosts announce a grace period, and reply to a roll call only in an ``answer`` step."""

    options = JoinOptions(ALL_FEATURES, ready_secs=STOP_GRACE, answers_roll_call=True, stop_grace=STOP_GRACE)

    def __init__(self, *arguments, **policy):
        self.calls = {}
        """The IDs of the roll calls that each host has received."""
        super().__init__(*arguments, **policy)

    def join(self, host, devices="1"):
        peer = self.peers[host] = self.harness.dial()
        peer.send(peer.talk.hello(make_hello(host, int(devices)), self.options))
        calls, read = self.calls.setdefault(host, []), peer.messages

        def record_calls():
            messages = read()
            calls.extend(message.id for message in messages if isinstance(message, RollCall))
            return messages

        peer.messages = record_calls

    def answer(self, host, index="-1"):
        peer = self.peers[host]
        peer.send(peer.talk.encode_extension(Present(self.calls[host][int(index)])))

    def close(self, host):
        self.peers.pop(host).hang_up()

    def garble(self, host):
        self.peers.pop(host).send(b"\xff" * 64)
