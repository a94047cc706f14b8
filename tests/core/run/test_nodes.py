"""``--nnodes``, ``--node-rank`` and the job ID, as ``launch`` sends them in its hello."""

from __future__ import annotations

import unittest
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

from flodl_tw.core.close_reasons import LinkCloseReason
from flodl_tw.core.errors import WireError
from flodl_tw.core.membership.constraints import Offer
from flodl_tw.core.membership.window_policy import WindowSettings
from flodl_tw.core.run.run import Run
from flodl_tw.core.run.settings import RunSettings
from flodl_tw.core.wire.extensions import CanRestart, Ready
from flodl_tw.core.wire.messages import Hello
from flodl_tw.core.wire.negotiation import JoinOptions, encode_options, extract_options


class NodeTests(unittest.TestCase):
    def start(self, min_nodes: int, max_nodes: int, **settings: Any) -> None:
        self.now, self.options = 0.0, JoinOptions(nnodes=(min_nodes, max_nodes))
        self.job = Run(RunSettings(required_run_id="7", **settings), bytes(16), lambda: self.now, lambda: None)

    def join(self, host: str, size: int = 1, run_id: str | None = "7", **options: Any) -> Any:
        hello = Hello(host, bytes(range(size)), (), "cpu", bytes(32), run_id)
        received = extract_options(encode_options(replace(self.options, **options)))
        return self.job.handle_hello(Offer(hello, 3, "10.0.0.1", options=received), Mock())

    def advance(self, secs: float = 0) -> str:
        """Return the host name of each rank in the world after ``secs``."""
        self.now += secs
        self.job.evaluate()
        return "".join(member.host * member.size for member in self.job.round.members) if self.job.round else ""

    def test_nodes_are_counted_whatever_their_size(self) -> None:
        self.start(3, 3)
        self.join("a")
        self.join("b", 4)
        self.assertEqual(self.advance(400), "")
        self.join("c", 2)
        self.assertIn("window-closed", self.join("d").reason)
        self.assertEqual(self.advance(), "abbbbcc")

    def test_late_nodes_grow_the_world_up_to_the_maximum(self) -> None:
        for first_size, late_size in ((1, 4), (4, 1)):
            self.start(1, 2)
            first = self.join("a", first_size)
            self.assertEqual((self.advance(29), self.advance(1)), ("", "a" * first_size))
            self.job.handle_extension(first, CanRestart(1))
            late = self.join("b", late_size, node_rank=0)
            self.join("c", node_rank=1)
            self.assertEqual(self.advance(30), "")
            self.job.handle_extension(first, Ready(0))
            world = "b" * late_size + "a" * first_size
            self.assertEqual(self.advance(), world)
            for member in (first, late):
                self.job.handle_extension(member, CanRestart(1))
            self.assertEqual(self.advance(100), world)

    def test_node_ranks_order_the_world_and_are_unique(self) -> None:
        self.start(3, 3)
        holder = self.join("x", node_rank=2)
        self.assertRegex(self.join("c", node_rank=2).reason, "duplicate-node-rank: .c. has --node-rank 2, which .x.")
        self.job.link_closed(holder, LinkCloseReason.CLOSED)
        self.join("c", node_rank=2)
        self.join("b", 2, node_rank=1)
        self.join("a")
        self.assertEqual(self.advance(), "abbc")

    def test_other_jobs_are_refused(self) -> None:
        self.start(2, 2)
        for run_id in ("8", None):
            self.assertIn("run-mismatch", self.join("a", run_id=run_id).reason)
        self.join("a")
        self.assertIn("nnodes-mismatch", self.join("b", nnodes=(2, 3)).reason)

    def test_finishing_job_does_not_take_a_node_of_the_next_as_a_spare(self) -> None:
        self.start(1, 2)
        first = self.join("a")
        self.join("b")
        self.advance()
        self.job.rank_exited(first, 0, 0)
        self.assertIn("window-closed", self.join("c").reason)

    def test_operator_target_overrides_nnodes(self) -> None:
        self.start(2, 2, window=WindowSettings(target_ranks=1))
        self.join("a")
        self.assertEqual(self.advance(), "a")

    def test_invalid_options_are_rejected(self) -> None:
        self.start(1, 1)
        for nnodes in ((0, 1), (2, 1), (1,), (1, 1 << 40)):
            self.assertRaises(WireError, self.join, "a", nnodes=nnodes)
        self.assertRaises(WireError, self.join, "a", node_rank=-1)
