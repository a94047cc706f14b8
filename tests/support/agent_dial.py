"""An in-memory host that announces flodl-tw's protocol, for tests that are not about its routine replies."""

from flodl_tw.core.json_fields import encode_json
from flodl_tw.core.wire.extensions import STOP_GRACE, Present, RollCall
from flodl_tw.core.wire.host_changes import HostChanges
from flodl_tw.core.wire.negotiation import JoinOptions
from flodl_tw.core.wire.requests import ReplyChunk, Request, encode_base64
from flodl_tw.testing import FakeDial, make_hello

AGENT_OPTIONS = JoinOptions(ready_secs=STOP_GRACE)
NO_CHANGES = encode_base64(encode_json(HostChanges().to_json()).encode())


def create_routine_reply(message):
    """Return a healthy agent's reply to a roll call or to a request for changes, or None for another message."""
    match message:
        case RollCall():
            return Present(message.id)
        case Request(name="changes"):
            return ReplyChunk(message.id, NO_CHANGES, last=True)
    return None


class AgentDial(FakeDial):
    """It replies to a roll call, and reports no changes, in the next turn. ``messages`` returns everything else."""

    def __init__(self, harness, name, address="10.0.0.1", devices=1, options=AGENT_OPTIONS):
        super().__init__(harness, address)
        self._unread = []
        write = self.transport.write

        def write_and_answer(data):
            write(data)
            self.clock.callLater(0, self._answer)

        self.transport.write = write_and_answer
        self.send(self.talk.hello(make_hello(name, devices), options))

    def messages(self):
        self._answer()
        unread, self._unread = self._unread, []
        return unread

    def _answer(self):
        for message in self.talk.feed(self.received()):
            if reply := create_routine_reply(message):
                self.send(self.talk.encode_extension(reply))
            else:
                self._unread.append(message)
