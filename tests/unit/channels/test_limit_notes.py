"""A rank that meets a limit sees only a closed or silent connection, so the job's failure names the limit."""

from __future__ import annotations

from unittest.mock import Mock

from twisted.internet.defer import Deferred

from flodl_tw.agent.settings import AgentSettings
from flodl_tw.core.store.wire import Opcode
from flodl_tw.launch.reporting import JobReporter
from flodl_tw.testing import ClockedController
from tests.unit.channels.store_channel import MIB, StoreTestCase, store_settings
from tests.unit.core.store.queries import i64, many, q, text

HOSTS = [f"10.0.0.{number}" for number in range(1, 5)]


class LimitNoteTests(StoreTestCase):
    def create_limited(self, hosts: int, connections: int) -> ClockedController:
        harness = self.create_harness(*HOSTS[:hosts])
        harness.server.capacity.max_connections = connections
        return harness

    def fail_rank(self, harness: ClockedController) -> str:
        """Return the notes of the resulting failure."""
        self.links[0].send(self.links[0].talk.encode_exit(0, 1))
        harness.turn()
        return "; ".join(harness.controller.run.state.failure.notes)

    def finish_job(self, harness: ClockedController, ssh_pipes: int = 0) -> str:
        """Return the warnings that follow the job's summary."""
        console = Mock()
        reporter = JobReporter(harness.clock, Mock(), AgentSettings(("a", 1), "a", ("true",)), console, ssh_pipes)
        results = []
        Deferred.fromCoroutine(reporter.finish(harness.server)).addBoth(results.append)
        self.assertEqual(results, [None])
        return "".join(call.args[0] for call in console.show.call_args_list)

    def test_limits_of_a_query(self) -> None:
        for query, note in (
            (b"\3" + i64(8193), "store key of 8193 bytes is over the limit of 8192"),
            (b"\1" + text(b"/k") + i64(9 * MIB), "store value of 9437184 bytes is over the limit of 8388608"),
            (b"\6" + i64(131_073), "store query are over the limit of 131072"),
            (many(Opcode.WAIT, b"/k") * 9, "the limit is 8 per store client"),
        ):
            harness = self.create_harness()
            self.client(harness, data=query)
            self.assertIn(note, self.fail_rank(harness))

    def test_malformed_query_is_no_limit(self) -> None:
        harness = self.create_harness()
        self.client(harness, data=b"\xff")
        self.assertEqual(self.fail_rank(harness), "")

    def test_unread_values(self) -> None:
        harness = self.create_harness()
        for number in range(5):
            reader = self.client(harness, data=q(Opcode.SET, b"/k", bytes([number]) * (MIB // 2)))
            reader.transport.producer.pauseProducing()
            reader.send(q(Opcode.GET, b"/k"))
        self.assertRegex(self.fail_rank(harness), "slowest reader.*--store-max-bytes")

    def test_connections_of_all_ranks_or_one_address(self) -> None:
        for addresses, note in ((HOSTS * 4, "ranks have 15 connections"), (HOSTS[:1] * 5, "limit of 4 connections")):
            harness = self.create_limited(4, 20)
            for address in addresses:
                self.client(harness, address)
            self.assertRegex(self.fail_rank(harness), f"{note}.*ulimit -Hn")

    def test_hosts_and_ranks_that_use_every_descriptor_are_reported_once(self) -> None:
        harness = self.create_limited(4, 8)
        for address in HOSTS:
            self.client(harness, address)
        self.assertRegex(self.fail_rank(harness), "8 connections open.*ulimit -Hn")
        self.assertEqual(self.finish_job(harness), "")

    def test_strangers_add_no_note(self) -> None:
        harness = self.create_limited(2, 8)
        for _ in range(8):
            harness.dial("10.9.9.9")
        for address in [*HOSTS[:2] * 3, "10.9.9.9"]:
            self.client(harness, address)
        self.assertEqual(harness.ends()["channel-full"], 1)
        self.assertEqual(self.fail_rank(harness), "")

    def test_hosts_that_could_not_join(self) -> None:
        harness = ClockedController(store_settings(min_rank_start=5))
        harness.server.capacity.max_connections = 4
        for address in HOSTS:
            harness.dial(address).join(host=address)
        harness.turn()
        harness.clock.advance(3600)
        self.assertRegex(self.finish_job(harness), "4 connections open.*ulimit -Hn")

    def test_pipes_of_ssh_count_only_if_the_job_failed(self) -> None:
        harness = self.create_limited(2, 8)
        self.assertEqual(self.finish_job(harness, ssh_pipes=6), "")
        self.fail_rank(harness)
        self.assertEqual(self.finish_job(harness), "")
        self.assertIn("ulimit -Hn", self.finish_job(harness, ssh_pipes=6))
