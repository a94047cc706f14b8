"""Byte-for-byte compatibility of ``state.json`` with flodl 0.8.0."""

from __future__ import annotations

import json
import unittest
from typing import Any

from flodl_tw.core.membership.constraints import Offer
from flodl_tw.core.membership.ledger import Ledger, Member
from flodl_tw.core.membership.window_policy import StartMode, WindowSettings
from flodl_tw.core.membership.world import World
from flodl_tw.core.run.run import Run
from flodl_tw.core.run.settings import RunSettings
from flodl_tw.core.status import state_json
from flodl_tw.core.status.state_json import StateJson
from flodl_tw.core.wire.messages import Hello
from flodl_tw.core.wire.negotiation import JoinOptions
from tests.support.wire_vectors import VECTOR_DIR

HEAD_KEYS = [
    "phase",
    "joined_ranks",
    "joined_hosts",
    "min_rank_start",
    "target_ranks",
    "window_remaining_secs",
    "cap_remaining_secs",
    "start_mode",
    "start_armed",
    "members",
]
MEMBER_KEYS = ["host", "ranks", "local_devices", "gpus", "libtorch", "joined_at_secs"]

H100 = "NVIDIA H100 (80GB, sm_90)"
GPU_A = Hello("gpu-a", b"\0\1", (H100, H100), "precompiled/cu128", bytes(32))
GPU_B = Hello('b "quoted" ü', b"\7", ("<b>",), "", bytes(32))
PLAIN_A = Hello("gpu-a", b"\0\1", (), "", bytes(32))


def reference() -> dict[str, bytes]:
    """Return flodl's recorded response bodies by section title."""
    bodies = {}
    for section in (VECTOR_DIR / "status-0.8.0.txt").read_text("utf-8").split("\n== ")[1:]:
        title, _, rest = section.partition("\n")
        response = [line[2:] for line in rest.splitlines() if line.startswith("< ")]
        blank = response.index("")
        body = "\n".join(response[blank + 1 :]).encode()
        lengths = [line.partition(": ")[2] for line in response if line.startswith("Content-Length: ")]
        assert lengths == [str(len(body))], title
        bodies[title] = body
    return bodies


class RecordingLink:
    """A control link that captures the state when its assignment is sent."""

    def __init__(self, run: Run) -> None:
        self.view = StateJson(run)
        self.states: list[bytes] = []

    def send_world(self, world: World, member: Member, ranks: range) -> None:
        self.states.append(self.view.body())

    def send_abort(self, reason: str) -> None:
        pass

    def finish(self) -> None:
        pass

    def poll_eof(self) -> None:
        pass


class TestState(unittest.TestCase):
    def setUp(self) -> None:
        self.now = 1000.0

    def run_of(self, *hellos: Hello, **window: Any) -> tuple[Run, list[RecordingLink]]:
        settings = RunSettings(window=WindowSettings(min_rank_start=2, **window))
        run = Run(settings, bytes(16), lambda: self.now, lambda: None)
        self.view = StateJson(run)
        links = [RecordingLink(run) for _ in hellos]
        for hello, link in zip(hellos, links, strict=True):
            self.assertIsInstance(run.handle_hello(Offer(hello, 4, "10.0.0.1"), link), Member)
        return run, links

    def test_empty_window_matches_flodl(self) -> None:
        self.run_of(target_ranks=9)
        self.assertEqual(self.view.body(), reference()["auto, window open, nobody joined"])

    def test_auto_window_with_quorum_matches_flodl(self) -> None:
        self.run_of(GPU_A, GPU_B, target_ranks=9)
        self.now += 0.4
        self.assertEqual(self.view.body(), reference()["auto, quorum met, window open"])

    def test_staging_window_matches_flodl(self) -> None:
        self.run_of(PLAIN_A, start_mode=StartMode.MANUAL)
        self.now += 0.4
        self.assertEqual(self.view.body(), reference()["manual, staging"])

    def test_forming_world_has_no_countdowns(self) -> None:
        # flodl keeps counting down here; flodl-tw reports null once the window closes.
        run, (link,) = self.run_of(PLAIN_A, start_mode=StartMode.MANUAL)
        self.now += 0.4
        run.arm("127.0.0.1")
        run.evaluate()
        body = reference()["formed (this stand-in stays in forming)"]
        for left in (b'_remaining_secs":299', b'_remaining_secs":599'):
            self.assertIn(left, body)
            body = body.replace(left, b'_remaining_secs":null')
        self.assertEqual(link.states, [body])
        self.assertEqual(self.view.body(), body.replace(b"forming", b"training"))

    def test_countdown_that_has_run_out_is_null(self) -> None:
        self.run_of()
        for passed, left in (
            (299.5, (0, 300)),
            (0.5, (0, 300)),
            (0.5, (None, 299)),
            (299.0, (None, 0)),
            (1.0, (None, None)),
        ):
            self.now += passed
            state = json.loads(self.view.body())
            self.assertEqual((state["window_remaining_secs"], state["cap_remaining_secs"]), left, self.now)

    def test_keys_come_in_their_order_and_none_is_added(self) -> None:
        self.run_of(GPU_A)
        state = json.loads(self.view.body())
        self.assertEqual(list(state), HEAD_KEYS)
        self.assertEqual([list(member) for member in state["members"]], [MEMBER_KEYS])


class TestMembers(unittest.TestCase):
    def test_ranks_are_contiguous_as_if_the_world_formed_now(self) -> None:
        ledger = Ledger()
        for host, at in (("c", 0.0), ("a", 1.999), ("b", 62.0)):
            ledger.admit(Offer(Hello(host, b"\0\1", (), "", bytes(32)), 4, "10.0.0.1"), at)
        first = ledger.member("c")
        assert first is not None
        ledger.remove(first)
        self.assertEqual(
            state_json.MembersJson(ledger).text(),
            '[{"host":"a","ranks":[0,1],"local_devices":[0,1],"gpus":[],"libtorch":"","joined_at_secs":1},'
            '{"host":"b","ranks":[2,3],"local_devices":[0,1],"gpus":[],"libtorch":"","joined_at_secs":62}]',
        )

    def test_cache_follows_membership_changes(self) -> None:
        ledger = Ledger(nccl=False)
        kept = state_json.MembersJson(ledger)
        members = []
        for step in ("+a", "+b", "+c", "-b", "+d", "-a", "+b", "-d"):
            host = step[1]
            if step[0] == "+":
                members.append(ledger.admit(Offer(Hello(host, b"\0\1", (), "", bytes(32)), 4, "10.0.0.1"), 0.0))
            else:
                departed = ledger.member(host)
                assert departed is not None
                ledger.remove(departed)
            with self.subTest(step):
                self.assertEqual(kept.text(), state_json.MembersJson(ledger).text())
        self.assertEqual([member["ranks"] for member in json.loads(kept.text())], [[0, 1], [2, 3]])

    def test_cache_follows_node_ranks_that_are_applied_after_another_move(self) -> None:
        ledger = Ledger()
        for host, node_rank in (("a", 1), ("b", 0)):
            hello = Hello(host, b"\0", (), "", bytes(32))
            ledger.admit(Offer(hello, 4, "10.0.0.1", options=JoinOptions(node_rank=node_rank)), 0.0)
        kept = state_json.MembersJson(ledger)
        self.assertEqual([member["host"] for member in json.loads(kept.text())], ["a", "b"])
        ledger.arrange(())
        ledger.apply_node_ranks()
        self.assertEqual([member["host"] for member in json.loads(kept.text())], ["b", "a"])

    def test_labels_are_escaped_as_json_does(self) -> None:
        hello = Hello("h", b"\0", ('"\\/\b\f\n\r\t\0\x1b\x1f\x7fü😀',), "\u2028", bytes(32))
        ledger = Ledger()
        ledger.admit(Offer(hello, 4, "10.0.0.1"), 0.0)
        (text,) = [state_json.MembersJson(ledger).text()]
        self.assertIn(r'"gpus":["\"\\/\b\f\n\r\t\u0000\u001b\u001f' + '\x7fü😀"]', text)
        self.assertEqual(json.loads(text)[0]["libtorch"], "\u2028")

    def test_no_member_is_an_empty_array(self) -> None:
        self.assertEqual(state_json.MembersJson(Ledger()).text(), "[]")
