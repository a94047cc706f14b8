"""Settings, errors and an in-memory cluster for runs with restarts."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

from flodl_tw.core.frames import StackFrame
from flodl_tw.core.run.run import Run
from flodl_tw.core.run.settings import AfterRun, RoundSettings, RunSettings
from flodl_tw.core.wire.extensions import CanRestart, Departing, Ready, RoundEnded
from flodl_tw.core.wire.framing import FrameKind, encode_frame
from flodl_tw.core.wire.messages import Accept, WorldFormed
from flodl_tw.core.wire.rank_errors import RankError, encode_report
from flodl_tw.testing import ClockedController, FakeDial
from tests.support.in_memory import window

BUG = RankError("ValueError", "bad batch", StackFrame.parse("train.py:7 in main"))
TIMEOUT = RankError(
    "RuntimeError", "Timed out waiting 1800000ms for recv operation to complete", StackFrame.parse("c10d.py:1 in f")
)


def rounds(target: int | None = None, *, restarts: int = 2, quorum: int = 1, **fields: Any) -> RunSettings:
    settings = window(target_ranks=target, min_rank_start=quorum)
    return replace(settings, rounds=RoundSettings(max_restarts=restarts, **{"max_backoff_secs": 0, **fields}))


class Cluster:
    """Hosts with one-letter names, driven by steps such as ``crash:a``. Steps joined with ``+`` precede any reply."""

    def __init__(self, hosts: str = "ab", target: int = 2, restarts: int = 9, **policy: Any) -> None:
        settings = rounds(target, restarts=restarts, **{"spare_ranks": 2, **policy})
        self.harness = ClockedController(settings, after_run=AfterRun.REARM)
        self.run: Run = self.harness.controller.run
        self.peers: dict[str, FakeDial] = {}
        self.saving: set[FakeDial] = set()
        self.play(" ".join(f"join:{host}" for host in hosts))

    def play(self, script: str) -> Cluster:
        for group in script.split():
            for step in group.split("+"):
                action, *arguments = step.split(":")
                getattr(self, action)(*arguments)
                self.harness.turn()
            for peer in [peer for peer in self.peers.values() if peer not in self.saving] * 2:
                for message in peer.messages():
                    if isinstance(message, WorldFormed) and not peer.talk.controller_options.is_extended:
                        peer.send(peer.talk.encode_extension(CanRestart()))
                    elif isinstance(message, RoundEnded):
                        peer.send(peer.talk.encode_extension(Ready(message.round)))
                self.harness.turn()
        return self

    @property
    def world(self) -> str:
        run = self.harness.controller.run
        return "".join(member.host for member in run.round.members) if run.round else ""

    def join(self, host: str, devices: str = "1") -> Any:
        peer = self.harness.dial()
        reply = peer.join(host=host, devices=int(devices))
        if isinstance(reply, Accept):
            self.peers[host] = peer
        return reply

    def crash(self, host: str, code: str = "1") -> None:
        peer = self.peers[host]
        peer.send(peer.talk.encode_exit(peer.talk.ranks[0], int(code)))

    def finish(self, host: str) -> None:
        self.crash(host, "0")

    def throw(self, host: str, error: RankError = BUG) -> None:
        peer = self.peers[host]
        # These hosts send no options, so their own encoder would omit an agent's details.
        talk = peer.talk
        peer.send(encode_frame(talk.salt, talk.version, FrameKind.REPORT, encode_report(talk.ranks[0], error)))

    def timeout(self, host: str) -> None:
        self.throw(host, TIMEOUT)
        self.crash(host)

    def depart(self, host: str) -> None:
        peer = self.peers[host]
        self.saving.add(peer)
        peer.send(peer.talk.encode_extension(Departing("SIGTERM")))

    def drop(self, host: str) -> None:
        self.peers.pop(host).reset()

    def wait(self, secs: str) -> None:
        self.harness.clock.advance(float(secs))

    def post(self, path: str, host: object, address: str = "127.0.0.1") -> int:
        body = json.dumps({"host": host})
        request = f"POST /{path} HTTP/1.0\r\nContent-Length: {len(body)}\r\n\r\n{body}"
        return int(self.harness.http(request.encode(), address).split()[1])
