"""Tests for ``rehearse`` against an in-memory controller."""

from __future__ import annotations

import unittest
from collections.abc import Awaitable, Callable
from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionLost
from twisted.internet.protocol import Factory

from flodl_tw.cli.rehearse import BAD_KINDS, MAX_CONCURRENT_JOINS, Rehearsal, RehearsalPlan, read_plan
from flodl_tw.core.errors import SettingError
from flodl_tw.core.run.settings import RunSettings
from flodl_tw.core.wire.messages import Abort, Accept, JoinMessage, WorldFormed, encode_join
from flodl_tw.limits import CLOSE_GRACE
from flodl_tw.net.connector import ConnectFailedError
from flodl_tw.testing import ClockedController, SimulatedHost, make_hello
from tests.support.in_memory import TOKEN, window
from tests.support.operator_commands import OutputTestCase
from tests.support.wires import Wire, pump

CONTROLLER = ("gpu-head", 29500)
PEER = IPv4Address("TCP", "10.0.0.100", 29500)
# Patterns for the progress lines.
CONNECTING = "2 hosts.*2 GPUs.*gpu-head:29500"
JOINED = "joined.*2 hosts.*4 ranks"
WAITING = "waiting.*600 s"
FORMED = "formed.*4 ranks.*2 hosts;.*60 s"
FINISHED = "finished"
PASSED = "rehearsal passed"
FAILED = "rehearsal failed: "


class RehearsalTestCase(OutputTestCase):
    def start(
        self,
        server: ClockedController,
        *,
        connector: Callable[[Factory], Awaitable[SimulatedHost]] | None = None,
        hosts: int = 2,
        **fields: Any,
    ) -> None:
        self.server = server
        self.wires: list[Wire] = []
        self.addCleanup(lambda: [wire.near.handle.close() for wire in self.wires])
        self.output: list[str] = []
        self.rehearsal = Rehearsal(
            server.clock,
            RehearsalPlan(CONTROLLER, hosts=hosts, gpus=2, **fields),
            connector or self.connect,
            self.output.append,
            self.output.append,
        )
        self.result: Deferred[int] = Deferred.fromCoroutine(self.rehearsal.run())

    async def connect(self, factory: Factory) -> SimulatedHost:
        return self.create_link(factory)

    def create_link(self, factory: Factory) -> SimulatedHost:
        link = factory.buildProtocol(PEER)
        assert isinstance(link, SimulatedHost)
        self.wires.append(Wire(self.server, link))
        return link

    def pump(self) -> None:
        pump(self.server, self.wires)

    def wait(self, secs: float) -> None:
        self.server.clock.advance(secs)
        self.pump()

    def start_and_pump(self, server: ClockedController, **fields: Any) -> None:
        self.start(server, **fields)
        self.pump()

    def get_exit_status(self) -> int:
        """Return the exit status and assert that no connection or timer remains."""
        status = self.successResultOf(self.result)
        self.assertEqual([wire for wire in self.wires if not wire.near.lost], [])
        self.assertEqual([str(call) for call in self.server.clock.getDelayedCalls() if "Rehearsal" in str(call)], [])
        return status

    def receive(self, *messages: JoinMessage, key: bytes = TOKEN, wire: int = 0) -> None:
        self.wires[wire].link.dataReceived(b"".join(encode_join(key, 4, message) for message in messages))
        self.server.turn()


def create_controller(**fields: Any) -> ClockedController:
    """Create a controller that forms a world at four ranks."""
    return ClockedController(window(min_rank_start=4, target_ranks=4), **fields)


class TestSuccess(RehearsalTestCase):
    def test_hosts_join_train_and_exit(self) -> None:
        self.start_and_pump(create_controller())
        self.assert_lines(self.output, CONNECTING, JOINED, WAITING, FORMED)
        self.wait(59.9)
        self.assertEqual(self.server.state()["phase"], "training")
        self.wait(0.1)
        self.assert_lines(self.output, CONNECTING, JOINED, WAITING, FORMED, FINISHED, PASSED)
        self.assertEqual(self.get_exit_status(), 0)
        self.assertEqual(self.server.state()["phase"], "done")

    def test_hosts_have_rehearsal_names(self) -> None:
        self.start_and_pump(create_controller())
        members = [(member["host"], member["ranks"], member["gpus"]) for member in self.server.state()["members"]]
        gpus = ["NVIDIA H100 (80GB, sm_90)"] * 2
        self.assertEqual(members, [("rehearsal-01", [0, 1], gpus), ("rehearsal-02", [2, 3], gpus)])

    def test_bad_hosts_get_expected_refusal_codes(self) -> None:
        table = (
            ("nccl", "rehearsal-bad-nccl", "nccl-mismatch", "2.26.*2.27"),
            ("vendor", "rehearsal-bad-vendor", "vendor-mismatch", "AMD.*NVIDIA"),
            ("dataset", "rehearsal-bad-dataset", "dataset-mismatch", "baddbadd.*00000000"),
            ("duplicate", "a second rehearsal-01", "duplicate-host", "'rehearsal-01'"),
        )
        for bad, name, code, reason in table:
            # Cover a single host, and a last host that completes the world.
            for hosts, settings in ((1, window()), (2, window(target_ranks=4)), (5, window(target_ranks=10))):
                with self.subTest(code, hosts=hosts):
                    self.start_and_pump(ClockedController(settings), hosts=hosts, bad=(bad,))
                    self.assertRegex(self.output[1], f"^{name}.*as expected.*{code}.*{reason}")
                    self.wait(300)
                    self.wait(60)
                    self.assertEqual((self.output[-1], self.get_exit_status()), (PASSED, 0))
                    refused = [each.refusal.code.value for each in self.server.controller.run.window.refused_hosts]
                    self.assertEqual(refused, [code])

    def test_refusals_are_printed_in_requested_order(self) -> None:
        self.start_and_pump(create_controller(), bad=tuple(BAD_KINDS))
        codes = [line.split(": ")[1] for line in self.output[1:5]]
        self.assertEqual(codes, ["nccl-mismatch", "vendor-mismatch", "dataset-mismatch", "duplicate-host"])
        self.wait(60)
        self.assert_lines(self.output[5:], JOINED, WAITING, FORMED, FINISHED, PASSED)
        self.assertEqual(self.get_exit_status(), 0)

    def test_passes_with_token(self) -> None:
        self.start_and_pump(create_controller(token=TOKEN), token=TOKEN, bad=("duplicate",))
        self.wait(60)
        self.assertEqual((self.output[-1], self.get_exit_status()), (PASSED, 0))

    def test_external_ranks_are_counted(self) -> None:
        server = ClockedController(window(target_ranks=6))
        server.dial().join(make_hello("gpu-a", 2))
        self.start_and_pump(server)
        self.assertRegex(self.output[-1], "6 ranks.*3 hosts.*2 ranks")

    def test_waits_for_join_window(self) -> None:
        self.start_and_pump(ClockedController(window(min_rank_start=4)))
        self.wait(299)
        self.assert_lines(self.output, CONNECTING, JOINED, WAITING)
        self.wait(1)
        self.assertRegex(self.output[-1], FORMED)

    def test_concurrent_joins_are_limited(self) -> None:
        connections: list[Deferred[SimulatedHost]] = []

        def connector(factory: Factory) -> Deferred[SimulatedHost]:
            connections.append(Deferred())
            if len(connections) == 1:
                connections[0].callback(self.create_link(factory))
            return connections[-1]

        self.start_and_pump(ClockedController(), connector=connector, hosts=3 * MAX_CONCURRENT_JOINS)
        self.assertEqual(len(connections), 1 + MAX_CONCURRENT_JOINS)
        connections[9].errback(ConnectFailedError("gpu-head:29500 is unreachable after 60 attempts (refused)"))
        self.pump()
        self.assertEqual((len(connections), self.get_exit_status()), (1 + MAX_CONCURRENT_JOINS, 1))


class TestFailure(RehearsalTestCase):
    def assert_failed(self, *patterns: str) -> None:
        self.assertEqual(self.get_exit_status(), 1)
        self.assert_lines(self.output[-len(patterns) :], *(f"^{FAILED}.*{pattern}" for pattern in patterns))

    def test_identical_refusals_are_grouped(self) -> None:
        self.start_and_pump(ClockedController(RunSettings(dataset_sig=b"\xab" * 32)), bad=("nccl",))
        refusal = "2 hosts.*rehearsal-01.*dataset-mismatch.*00000000.*abababab"
        self.assert_lines(self.output[1:3], refusal, "0 of 2 hosts.*0 ranks")
        self.assert_failed(refusal)
        self.assertEqual(len(self.wires), 2)

    def test_early_world_refuses_remaining_hosts(self) -> None:
        self.start_and_pump(ClockedController(window(target_ranks=2)), bad=("dataset",))
        problems = "rehearsal-bad-dataset.*dataset-mismatch.*window-closed", "1 host.*rehearsal-02.*window-closed"
        self.assert_lines(self.output[1:4], *problems, "1 of 2 hosts.*2 ranks")
        self.wait(60)
        self.assert_failed(*problems)
        self.assertEqual(self.server.state()["phase"], "done")

    def test_admitted_bad_host_trains_and_fails_rehearsal(self) -> None:
        self.start_and_pump(ClockedController(RunSettings(nccl=False)), bad=("vendor", "dataset"))
        fault = "rehearsal-bad-vendor.*admitted.*vendor-mismatch"
        self.assertRegex(self.output[1], fault)
        self.wait(300)
        self.assertRegex(self.output[-1], "5 ranks.*3 hosts;")
        self.wait(60)
        self.assert_failed(fault)
        self.assertEqual(self.server.state()["phase"], "done")

    def test_abort_while_waiting_prints_reason(self) -> None:
        self.start_and_pump(ClockedController(window(min_rank_start=9)))
        self.wait(600)
        self.assert_failed("leaving the run: .*4 of 9 ranks")

    def test_abort_while_training_prints_reason(self) -> None:
        self.start_and_pump(create_controller())
        self.server.controller.run.abort("fire\ndrill", "10.0.0.9")
        self.pump()
        self.assert_failed(r"aborted.*fire\\ndrill")

    def test_disconnect_reports_first_host(self) -> None:
        for settings, when in ((window(min_rank_start=9), "the world formed"), (window(), "its ranks exited")):
            with self.subTest(when):
                self.start_and_pump(ClockedController(settings))
                self.wait(300)
                for wire in self.wires:
                    wire.near.lose(ConnectionLost())
                self.pump()
                self.assert_failed(f"rehearsal-01.*{when}.*lost")

    def test_silent_close_suggests_wrong_token(self) -> None:
        for token in (None, bytes(16)):
            with self.subTest(token):
                self.start_and_pump(create_controller(token=TOKEN), token=token)
                self.assert_failed("rehearsal-01.*closed.*token")

    def test_reply_timeout(self) -> None:
        self.start(create_controller())
        self.server.clock.advance(30)
        self.pump()
        self.assert_failed("gpu-head:29500.*reply")

    def test_world_timeout(self) -> None:
        self.start_and_pump(
            create_controller(token=TOKEN), connector=self.connect_without_controller, hosts=1, token=TOKEN
        )
        self.receive(Accept((0, 1), None, 100))
        self.server.clock.advance(129.9)
        self.assertIn("up to 100 s", self.output[-1])
        self.server.clock.advance(0.1)
        self.server.turn()
        self.assert_failed("timed out.*world")

    async def connect_without_controller(self, factory: Factory) -> SimulatedHost:
        """Connect without a controller, so that the test can supply the replies."""
        link = await self.connect(factory)
        self.wires[-1].far.transport.aborted = True
        return link

    def test_unexpected_messages_fail(self) -> None:
        accept = Accept((0, 1), None, 600)
        no_world = WorldFormed("7b7d", None)
        table: tuple[tuple[tuple[JoinMessage, ...], str], ...] = (
            ((Abort("no"),), "leaving the run: no"),
            ((accept, no_world), "invalid assignment"),
            ((accept, accept), "rehearsal-01.*not a controller"),
            ((accept, make_hello()), "rehearsal-01.*Hello"),
        )
        for messages, text in table:
            with self.subTest(text):
                self.start_and_pump(
                    create_controller(token=TOKEN), connector=self.connect_without_controller, hosts=1, token=TOKEN
                )
                self.receive(*messages)
                self.assert_failed(text)

    def test_second_world_fails(self) -> None:
        self.start_and_pump(create_controller())
        self.assertRegex(self.output[-1], FORMED)
        salt = self.wires[0].link.talk.salt
        assert salt is not None
        self.receive(WorldFormed("7b7d", None), key=salt)
        self.pump()
        self.assert_failed("rehearsal-01.*WorldFormed")

    def test_connect_failure_is_reported_once(self) -> None:
        connections = []

        async def connector(factory: Factory) -> SimulatedHost:
            connections.append(factory)
            raise ConnectFailedError("gpu-head:29500 is unreachable after 60 attempts (10.0.0.1: connection refused)")

        self.start_and_pump(create_controller(), connector=connector, hosts=32)
        self.assertEqual(len(connections), 1)
        self.assert_failed("gpu-head:29500.*connection refused.*1337")


class TestSignals(RehearsalTestCase):
    def test_first_signal_finishes_cleanly(self) -> None:
        self.start_and_pump(create_controller())
        self.wait(10)
        self.rehearsal.stop("SIGINT")
        self.pump()
        self.assert_lines(self.output[-3:], "SIGINT.*Ctrl-C", FINISHED, PASSED)
        self.assertEqual((self.get_exit_status(), self.server.state()["phase"]), (0, "done"))

    def test_second_signal_disconnects(self) -> None:
        self.start_and_pump(create_controller())
        for _ in range(2):
            self.rehearsal.stop("SIGINT")
        # Both signals arrive in one reactor iteration, before any rank exits.
        self.server.clock.advance(0)
        self.assertEqual(self.successResultOf(self.result), 1)
        self.assertRegex(self.output[-1], f"{FAILED}.*immediately.*SIGINT")
        self.pump()
        self.assertEqual(self.server.state()["phase"], "failed")
        self.assertIn("disconnected", self.server.controller.run.failure or "")

    def test_signal_leaves_join_window(self) -> None:
        self.start_and_pump(ClockedController(window(min_rank_start=9)))
        self.rehearsal.stop("SIGTERM")
        self.pump()
        self.assertEqual(self.get_exit_status(), 1)
        self.assertRegex(self.output[-1], f"{FAILED}.*SIGTERM.*formed")
        self.assertEqual((self.server.state()["phase"], self.server.state()["joined_hosts"]), ("waiting", 0))

    def test_signal_while_connecting(self) -> None:
        waiting: list[Deferred[SimulatedHost]] = []

        def connector(factory: Factory) -> Deferred[SimulatedHost]:
            waiting.append(Deferred())
            return waiting[-1]

        self.start_and_pump(create_controller(), connector=connector)
        self.rehearsal.stop("SIGTERM")
        self.pump()
        self.assertEqual((self.get_exit_status(), len(waiting)), (1, 1))

    def test_stalled_close_is_aborted(self) -> None:
        self.start_and_pump(ClockedController(window(min_rank_start=9)))
        self.wires[0].near.reads = False
        self.rehearsal.stop("SIGTERM")
        self.pump()
        self.assertNoResult(self.result)
        self.wait(CLOSE_GRACE - 0.1)
        self.assertNoResult(self.result)
        self.wait(0.1)
        self.assertEqual(self.get_exit_status(), 1)
        self.assertTrue(self.wires[0].near.aborted)

    def test_second_signal_skips_close_wait(self) -> None:
        self.start_and_pump(ClockedController(window(min_rank_start=9)))
        self.wires[0].near.reads = False
        self.rehearsal.stop("SIGTERM")
        self.pump()
        self.rehearsal.stop("SIGTERM")
        self.assertNoResult(self.result)
        self.rehearsal.stop("SIGINT")
        self.assertEqual(self.successResultOf(self.result), 1)
        self.wait(CLOSE_GRACE)


class TestPlans(unittest.TestCase):
    def test_names_sort_numerically(self) -> None:
        for hosts, first, last in ((1, "01", "01"), (99, "01", "99"), (100, "001", "100"), (4096, "0001", "4096")):
            with self.subTest(hosts):
                names = [host.name for host in RehearsalPlan(CONTROLLER, hosts=hosts).good_hosts()]
                self.assertEqual((names[0], names[-1]), (f"rehearsal-{first}", f"rehearsal-{last}"))
                self.assertEqual((sorted(names), len(set(names))), (names, hosts))

    def test_bad_hosts_violate_one_constraint(self) -> None:
        plan = RehearsalPlan(CONTROLLER, gpus=1, bad=tuple(BAD_KINDS))
        good = plan.good_hosts()[0].hello
        differs = [
            {name for name in good.__slots__ if getattr(host.hello, name) != getattr(good, name)}
            for host in plan.bad_hosts()
        ]
        self.assertEqual(
            differs, [{"host", "nccl_version"}, {"host", "gpus", "libtorch"}, {"host", "dataset_sig"}, set()]
        )

    def test_repr_omits_token(self) -> None:
        self.assertNotIn("token", repr(RehearsalPlan(CONTROLLER, token=TOKEN)))


class TestOptions(unittest.TestCase):
    def test_defaults(self) -> None:
        self.assertEqual(read_plan({}, {}), RehearsalPlan(("127.0.0.1", 29500), hosts=4, gpus=8, bad=(), secs=60.0))

    def test_options_and_variables(self) -> None:
        options = {"address": "[::1]:7", "hosts": "4096", "secs": "0", "bad": "duplicate, nccl,duplicate"}
        environ = {
            "FLODL_TW_HOSTS": "2",
            "FLODL_TW_GPUS": "256",
            "FLODL_TW_BAD": "vendor",
            "FLODL_JOIN_TOKEN": TOKEN.hex(),
            "FLODL_NET_TIMEOUT_SCALE": "2",
        }
        expected = RehearsalPlan(("::1", 7), 4096, 256, ("duplicate", "nccl"), 0.0, TOKEN, 2.0)
        self.assertEqual(read_plan(options, environ), expected)
        self.assertEqual(read_plan({}, environ).bad, ("vendor",))

    def test_invalid_values_are_refused(self) -> None:

        kinds = "nccl, vendor, dataset, duplicate;"
        for options, environ, text in (
            ({"hosts": "0"}, {}, "--hosts '0'.* 1 to 4096;"),
            ({"hosts": "4097"}, {}, "--hosts '4097'.* 1 to 4096;"),
            ({}, {"FLODL_TW_GPUS": "257"}, "FLODL_TW_GPUS '257'.* 1 to 256;"),
            ({"gpus": "0"}, {}, "--gpus '0'.* 1 to 256;"),
            ({"secs": "-1"}, {}, "--secs '-1'.* 0 to 604800;"),
            ({"bad": "nccl,mode"}, {}, f"--bad 'nccl,mode'.*{kinds}"),
            ({"bad": "nccl,"}, {}, f"--bad 'nccl,'.*{kinds}"),
            ({}, {"FLODL_TW_BAD": "NCCL"}, f"FLODL_TW_BAD 'NCCL'.*{kinds}"),
        ):
            with self.subTest(text), self.assertRaises(SettingError) as caught:
                read_plan(options, environ)
            self.assertRegex(str(caught.exception), text)
