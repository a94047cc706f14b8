"""A run that ``launch`` nodes join, without connections."""

from __future__ import annotations

import unittest
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

from flodl_tw.core.membership.constraints import Offer
from flodl_tw.core.run.run import Run
from flodl_tw.core.run.settings import RunSettings
from flodl_tw.core.wire.extensions import Checked, CheckHost, Present, RollCall
from flodl_tw.core.wire.messages import Hello
from flodl_tw.core.wire.negotiation import JoinOptions, encode_options, extract_options


class NodeTestCase(unittest.TestCase):
    def start(self, min_nodes: int, max_nodes: int, **settings: Any) -> None:
        self.now, self.options = 0.0, JoinOptions(nnodes=(min_nodes, max_nodes), ready_secs=1)
        self.job = Run(RunSettings(required_run_id="7", **settings), bytes(16), lambda: self.now, lambda: None)

    def join(
        self, host: str, size: int = 1, run_id: str | None = "7", address: str = "10.0.0.1", **options: Any
    ) -> Any:
        hello = Hello(host, bytes(range(size)), (), "cpu", bytes(32), run_id)
        received = extract_options(encode_options(replace(self.options, **options)))
        return self.job.handle_hello(Offer(hello, 3, address, options=received), Mock())

    def answer(self) -> bool:
        """Reply to each host's roll calls and checks, and return whether there were any."""
        replies = []
        for member in self.job.links:
            send = self.job.links[member].send_extension
            messages = [call.args[0] for call in send.call_args_list]
            send.reset_mock()
            for message in messages:
                if isinstance(message, RollCall):
                    replies.append((member, Present(message.id)))
                elif isinstance(message, CheckHost):
                    replies.append((member, Checked(message.round)))
        for reply in replies:
            self.job.handle_extension(*reply)
        return bool(replies)

    def advance(self, secs: float = 0) -> str:
        """Return the host name of each rank in the world after ``secs``."""
        self.now += secs
        self.job.evaluate()
        if self.answer():
            self.job.evaluate()
        return "".join(member.host * member.size for member in self.job.round.members) if self.job.round else ""
