"""When a ``launch`` node starts and stops its controller."""

import math
import signal
import socket
import tempfile
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.agent.console import Console
from flodl_tw.agent.outcome import ALL_CLEAN, stopped, transient
from flodl_tw.agent.settings import AgentSettings
from flodl_tw.core.close_reasons import DropReason
from flodl_tw.core.errors import SettingError
from flodl_tw.core.run.events import HostJoined
from flodl_tw.core.run.settings import HangSettings
from flodl_tw.core.store.world_store import MEMBERS_ONLY
from flodl_tw.core.wire.assignment import Assignment, Group
from flodl_tw.core.wire.framing import JOIN_MAGIC, ZERO_KEY, FrameKind, encode_frame
from flodl_tw.core.wire.join_client import JoinClient
from flodl_tw.core.wire.refusals import Refusal, RefusalCode
from flodl_tw.core.wire.resume import ResumeClient
from flodl_tw.daemon.startup import BIND_SECS
from flodl_tw.launch import node as node_module
from flodl_tw.launch.job import Job
from flodl_tw.launch.node import LocalController, Node
from flodl_tw.launch.rendezvous import Rendezvous
from flodl_tw.launch.restarting_controller import POLL_SECS, POLLS
from flodl_tw.net import sockets
from flodl_tw.settings import ControllerSettings
from flodl_tw.storage.job_dir import JobDirectory
from tests.support.ports import free_port

LOCAL, REMOTE = "127.0.0.1", "192.0.2.1"


def create_reporter():
    return Mock(settings=Mock(slurm_step=""), finish=AsyncMock(), write_error_file=AsyncMock())


class NodeTests(SynchronousTestCase):
    def setUp(self):
        home = tempfile.TemporaryDirectory()
        self.addCleanup(home.cleanup)
        self.environ = {"HOME": home.name}
        self.clock, self.port, self.lines = MemoryReactorClock(), free_port(), []
        self.settings = ControllerSettings.from_options({}, {})
        self.patch(node_module, "sockets", Mock(listen=self.listen))
        self.patch(node_module, "is_local_address", LOCAL.__eq__)

    def listen(self, interface, port, limits):
        listener = sockets.listen(LOCAL, port, limits)
        self.addCleanup(listener.close)
        return listener

    def create_console(self):
        console = Console({}, "WARNING")
        console.write = lambda data: self.lines.append(data.decode().partition("flodl-tw: ")[2].rstrip())
        return console

    def create_node(self, is_host=None, launchers=0, can_rename=False, lacks_address=False, **options):
        job = Rendezvous(("head", self.port), (2, 2), "7", 600, 30, is_host, is_host_explicit=is_host is not None)
        job = replace(job, launchers=launchers, can_drop_node_rank=bool(launchers), lacks_address=lacks_address)
        console = self.create_console()
        return Node(self.clock, job, self.settings, console, self.environ, can_rename=can_rename, **options)

    def prepare(self, node, address=LOCAL):
        self.successResultOf(node.prepare_connection([address]))
        self.clock.advance(0)

    def test_node_with_the_address_starts_the_controller_at_once(self):
        node = self.create_node()
        self.prepare(node, REMOTE)
        self.assertFalse(node.has_local_controller)
        self.prepare(node)
        self.assertTrue(node.has_local_controller)

    def test_only_the_node_with_the_controller_knows_the_longer_of_two_hang_timeouts(self):
        for hangs, expected in (((5, 600), 600), ((900, 600), 900), ((5, None), math.inf), ((None, 600), math.inf)):
            self.settings = replace(self.settings, run=replace(self.settings.run, hangs=HangSettings(*hangs)))
            self.port = free_port()
            node = self.create_node()
            self.assertEqual(node.max_hang_secs, math.inf)
            self.prepare(node)
            self.assertEqual(node.max_hang_secs, expected)

    def list_links(self):
        return [line for line in self.lines if line.startswith("dashboard")]

    def create_dashboard_node(self, **options):
        node = self.create_node(**options)
        node.format_dashboard_url = str
        return node

    def test_node_that_starts_the_controller_shows_the_dashboard_at_once_and_only_once(self):
        node = self.create_dashboard_node()
        self.prepare(node)
        self.assertEqual(self.lines[0], f"dashboard: {self.settings.view_key}")
        node.handle_accept("0a")
        self.assertEqual(len(self.list_links()), 1)

    def test_dashboard_of_another_controller_is_shown_only_after_admission(self):
        settings = AgentSettings(("head", self.port), "a", ("true",))
        # This node binds the port, but the endpoint may lead elsewhere.
        self.prepare(self.create_dashboard_node(is_host=True), REMOTE)
        self.assertEqual(self.list_links(), [])
        self.listen(LOCAL, self.port, self.settings.limits)
        for address in (LOCAL, REMOTE):
            self.lines.clear()
            node = self.create_dashboard_node()
            self.prepare(node, address)
            node.explain_wait(RefusalCode.RUN_MISMATCH.value, 5, settings)
            self.assertEqual(self.list_links(), [])
            node.handle_accept("0a")
            self.assertEqual(self.list_links(), ["dashboard: 0a"])

    def test_public_endpoint_starts_the_controller(self):
        self.patch(node_module, "is_local_address", REMOTE.__eq__)
        node = self.create_node(launchers=2)
        self.prepare(node, REMOTE)
        self.assertTrue(node.has_local_controller)

    def test_endpoint_option_is_suggested_only_while_the_node_waits(self):
        settings = AgentSettings(("head", self.port), "a", ("true",))
        node = self.create_node(lacks_address=True)
        node.handle_assignment(Assignment("a", (0,), 2, 2, (LOCAL, 1), "", None), settings)
        self.clock.advance(60)
        self.assertEqual(self.lines, [])
        self.create_node(lacks_address=True)
        self.clock.advance(60)
        self.assertEqual(["--rdzv-endpoint" in line for line in self.lines], [True])

    def test_lack_of_descriptors_is_shown_once(self):
        controller = LocalController(self.clock, self.settings, self.create_console(), self.environ)
        front = controller.start_controller(LOCAL, 0).front
        for address in (LOCAL, REMOTE):
            front.on_drop(address, DropReason.CHANNEL_FULL, "full")
        self.assertEqual(["ulimit -Hn" in line for line in self.lines], [True])

    def test_store_refusal_is_shown_once_and_only_while_a_world_exists(self):
        node = self.create_node()
        self.prepare(node)
        node.server.front.on_drop(REMOTE, DropReason.STORE_REFUSED, "no world has formed yet")
        self.patch(node.server, "controller", Mock(run=Mock(is_over=False)))
        for _ in range(2):
            node.server.front.on_drop(REMOTE, DropReason.STORE_REFUSED, MEMBERS_ONLY)
        (line,) = (line for line in self.lines if REMOTE in line)
        self.assertIn("--advertise", line)

    def test_node_drops_a_duplicate_node_rank(self):
        settings = AgentSettings(("head", self.port), "a", ("true",), node_rank=0)
        for launchers, expected in ((2, replace(settings, node_rank=None)), (0, None)):
            retry = self.create_node(launchers=launchers).handle_refusal("duplicate-node-rank: taken", settings)
            self.assertEqual(self.successResultOf(retry), expected)

    def test_node_keeps_its_rank_if_only_its_name_is_taken(self):
        settings = AgentSettings(("head", self.port), "a", ("true",), node_rank=1)
        retry = self.create_node(launchers=2, can_rename=True).handle_refusal("duplicate-host: taken", settings)
        self.assertEqual(self.successResultOf(retry).node_rank, 1)

    def test_controller_expects_its_own_node_first(self):
        node = self.create_node()
        node.host = "head"
        self.prepare(node)
        self.assertEqual(node.server.controller.settings.first_host, "head")

    def test_own_node_stays_first_if_another_node_has_taken_its_name(self):
        node = self.create_node(can_rename=True)
        node.host = "head"
        self.prepare(node)
        controller, settings = node.server.controller, AgentSettings(("head", self.port), "head", ("true",))
        controller.run.publish_refusal("head", LOCAL, Refusal(RefusalCode.DUPLICATE_HOST, "taken"))
        renamed = self.successResultOf(node.handle_refusal("duplicate-host: taken", settings))
        self.assertNotEqual(renamed.host, "head")
        self.assertEqual(controller.run.settings.first_host, renamed.host)
        self.assertNotIn("taken", "".join(self.lines))

    def test_remedy_is_given_once_if_master_addr_does_not_lead_to_rank_0(self):
        settings = AgentSettings(("head", self.port), "a", ("true",))
        remote = Assignment("a", (0,), 2, 2, (REMOTE, 1), "", Group(0, 2, "7", store=True))
        local = replace(remote, controller=(LOCAL, 1))
        for assignment, own_store, count in (
            (remote, False, 1),
            (replace(local, store_at=(LOCAL, 2)), False, 1),
            (local, False, 0),
            (remote, True, 0),
            (replace(remote, ranks=(1,)), False, 0),
            (replace(remote, world_size=1, num_workers=1), False, 0),
        ):
            node, self.lines = self.create_node(), []
            for _ in range(2):
                node.handle_assignment(assignment, replace(settings, own_store=own_store))
            self.assertEqual(["FLODL_TW_MASTER_ADDR=rank0" in line for line in self.lines], [True] * count)

    def test_admitted_node_never_starts_a_controller(self):
        for is_host in (None, True):
            node = self.create_node(is_host)
            with socket.create_server((LOCAL, self.port)):
                self.prepare(node)
                node.handle_accept("0a")
            self.prepare(node)
            self.assertFalse(node.has_local_controller)

    def test_unused_controller_stops_and_leaves_no_job_or_result(self):
        node, jobs = self.create_node(is_host=True), JobDirectory(self.environ)
        self.prepare(node, REMOTE)
        server = node.server
        self.assertEqual(len(jobs.read_records(self.fail)), 1)
        node.handle_accept("0a")
        self.clock.advance(3600)
        self.assertFalse(server.running)
        self.assertIsNone(node.failure)
        self.assertEqual(jobs.read_records(self.fail), [])
        self.successResultOf(node.stop())

    def test_node_with_an_unused_controller_waits_for_a_busy_endpoint(self):
        node, settings = self.create_node(is_host=True), Mock(connect_timeout=600)
        self.prepare(node, REMOTE)
        retry = Deferred.fromCoroutine(node.handle_refusal(f"{RefusalCode.RUN_MISMATCH.value}: busy", settings))
        self.clock.advance(node_module.RETRY_SECS)
        self.assertIs(self.successResultOf(retry), settings)
        self.prepare(node, REMOTE)
        self.assertFalse(node.has_local_controller)

    def test_wait_for_a_place_is_explained_once(self):
        node, settings = self.create_node(), Mock(connect_timeout=600, endpoint="head:1")
        node._console = console = Console({})
        console.write = Mock()
        self.assertFalse(node.explain_wait(RefusalCode.DUPLICATE_HOST.value, 90, settings))
        self.assertFalse(node.explain_wait(RefusalCode.WINDOW_CLOSED.value, 90, Mock(connect_timeout=10)))
        self.assertTrue(node.explain_wait(RefusalCode.WINDOW_CLOSED.value, 90, settings))
        Deferred.fromCoroutine(node.handle_refusal(f"{RefusalCode.WINDOW_CLOSED.value}: closed", settings))
        (call,) = console.write.call_args_list
        self.assertIn(b"the job at head:1 is full; waiting up to 600 s for a place", call.args[0])

    def test_controller_behind_nat_keeps_running(self):
        node = self.create_node(is_host=True)
        self.prepare(node, REMOTE)
        node.server.controller.journal.publish("7", HostJoined("a", REMOTE, (0,), "", False, ""))
        node.handle_accept("0a")
        self.assertTrue(node.server.running)

    def test_failed_run_exits_with_1_although_its_agents_were_clean(self):
        controller = LocalController(self.clock, self.settings, self.create_console(), self.environ)
        controller.start_controller(LOCAL, 0)
        self.clock.pump([0, 86400, 1])
        agents = Mock(run=AsyncMock(return_value=[ALL_CLEAN]))
        status = Deferred.fromCoroutine(Job(agents, controller, create_reporter()).run())
        self.clock.pump([1] * 10)
        self.assertEqual(self.successResultOf(status), 1)
        self.assertIn("job failed", controller.server.controller.announcer.finish().lines[0])

    def create_restarting_node(self):
        """Return a node whose job waits to restart, and whose controller has yet to see its own agent leave."""
        node = self.create_node()
        self.prepare(node)
        node.host = "a"
        node.handle_accept("0a")
        run = Mock(is_open=True, links=[Mock(host="a")])
        run.rounds.has_invited_hosts = False
        run.state.failure = None
        run.state.ended_rounds = [Mock(reason="rank 0 raised an exception")]
        node.server = Mock(controller=Mock(run=run), when_over=Deferred)
        node.registration = Mock()
        node.stop = AsyncMock()
        return node

    def wait_for_result(self, node, *remaining_hosts):
        """Let the controller read the end of the node's own link while the node waits."""
        result = Deferred.fromCoroutine(node.wait_for_result())
        node.server.controller.run.links[:] = [Mock(host=host) for host in remaining_hosts]
        self.clock.advance(1)
        return result

    def test_node_with_stuck_ranks_does_not_wait_for_its_own_agent(self):
        node = self.create_restarting_node()
        node.handle_stuck_exits()
        self.successResultOf(self.wait_for_result(node))

    def test_node_with_stuck_ranks_keeps_the_controller_for_a_replacement_of_any_name(self):
        node = self.create_restarting_node()
        node.handle_stuck_exits()
        for host in ("a", "b"):
            self.assertNoResult(self.wait_for_result(node, host))

    def read_error_file_cause(self, node, outcome):
        node.server.controller.run.links.clear()
        node.server.notify_command = None
        reporter = create_reporter()
        status = Deferred.fromCoroutine(Job(Mock(run=AsyncMock(return_value=[outcome])), node, reporter).run())
        self.clock.advance(1)
        self.successResultOf(status)
        _, cause, _ = reporter.write_error_file.call_args.args
        return cause

    def test_error_file_begins_with_the_failure_of_stuck_ranks(self):
        node = self.create_restarting_node()
        node.handle_stuck_exits()
        cause = self.read_error_file_cause(node, transient("cannot restart"))
        self.assertEqual(cause, "rank 0 raised an exception; cannot restart")

    def test_error_file_omits_the_stuck_ranks_of_an_earlier_round(self):
        node = self.create_restarting_node()
        node.handle_stuck_exits()
        node.handle_assignment(Mock(), Mock())
        self.assertEqual(self.read_error_file_cause(node, transient("unhealthy")), "unhealthy")

    def test_error_file_after_a_signal_names_only_the_signal(self):
        node = self.create_restarting_node()
        node.handle_stuck_exits()
        node.handle_signal(signal.SIGTERM)
        self.assertEqual(self.read_error_file_cause(node, stopped(signal.SIGTERM)), "stopped by SIGTERM")

    def start_restart_check(self):
        node = self.create_node(can_resume=True)
        return node, Deferred.fromCoroutine(node.prepare_connection([LOCAL]))

    def send(self, data):
        client = socket.create_connection((LOCAL, self.port))
        self.addCleanup(client.close)
        client.sendall(data)
        return client

    def test_restarting_controller_gets_its_port_back(self):
        node, checked = self.start_restart_check()
        self.clock.pump([POLL_SECS] * 15)
        self.send(ResumeClient(JoinClient(), ZERO_KEY).resume(1, 1))
        self.patch(sockets, "time", Mock(sleep=self.clock.advance))
        sockets.listen(LOCAL, self.port, self.settings.limits, BIND_SECS).close()
        self.successResultOf(checked)
        self.prepare(node)
        self.assertFalse(node.has_local_controller)
        self.assertEqual(self.lines, [node_module.RESTARTING_WARNING])

    def test_wait_for_the_port_ends_and_outlasts_the_restart_check(self):
        self.patch(sockets, "time", Mock(sleep=self.clock.advance))
        with socket.create_server((LOCAL, self.port)), self.assertRaises(SettingError):
            sockets.listen(LOCAL, self.port, self.settings.limits, BIND_SECS)
        self.assertGreater(self.clock.seconds(), POLLS * POLL_SECS)

    def test_other_connections_stay_open_until_the_controller_starts(self):
        node, checked = self.start_restart_check()
        hello = JOIN_MAGIC + encode_frame(ZERO_KEY, 4, FrameKind.JOIN, b"")
        clients = [self.send(data) for data in (hello, b"", b"GET / HTTP/1.0", JOIN_MAGIC + b"invalid")]
        self.clock.pump([POLL_SECS] * (POLLS - 1))
        for client in clients:
            self.assertRaises(BlockingIOError, client.recv, 1, socket.MSG_DONTWAIT)
        self.clock.advance(POLL_SECS)
        self.successResultOf(checked)
        self.assertTrue(node.has_local_controller)

    def test_explicit_host_skips_the_restart_check(self):
        node = self.create_node(is_host=True, can_resume=True)
        self.prepare(node)
        self.assertTrue(node.has_local_controller)

    def test_cancelled_restart_check_releases_the_port(self):
        _, checked = self.start_restart_check()
        checked.cancel()
        self.failureResultOf(checked, CancelledError)
        self.assertRaises(ConnectionRefusedError, self.send, b"")
