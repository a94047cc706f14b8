"""The lifecycle of a run under a real ``twistd``: formation, exit statuses and signals."""

from __future__ import annotations

import json
import signal
import socket

from flodl_tw.core.wire.messages import Abort, Accept, WorldFormed
from flodl_tw.testing import make_hello
from tests.loopback.process import (
    LOOPBACK,
    NO_TIMEOUT_SCALE,
    Client,
    ProcessTestCase,
    Twistd,
    alive,
    body_of,
    head_of,
    until,
)

STATE_KEYS = [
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


class RunLifecycleTests(ProcessTestCase):
    def form(self, controller: Twistd) -> tuple[Client, Client]:
        """Form a world from hosts with 2 ranks and 1 rank. The target must be 3."""
        first = self.admit_host(controller, "gpu-a", 2)
        second = self.admit_host(controller, "gpu-b", 1)
        self.assertIsInstance(first.next(), WorldFormed)
        self.assertIsInstance(second.next(), WorldFormed)
        return first, second

    def test_page_and_log_show_the_same_join_command(self) -> None:
        for interface in (LOOPBACK, None):
            controller = self.start("--open-admission", interface=interface)
            line = controller.wait_for_log("join with: ")
            command = line.partition("join with: ")[2].partition(" (or")[0]
            page = body_of(controller.http(b"GET /run.json HTTP/1.0\r\n\r\n"))
            self.assertIn(f'"{command}"', page.decode())
            controller.stop()

    def test_successful_run_exits_0(self) -> None:
        controller = self.start("--target-ranks", "3")
        first, second = self.form(controller)
        assert first.protocol.envelope is not None
        assert second.protocol.envelope is not None
        self.assertEqual(first.protocol.envelope["world_size"], 3)
        self.assertEqual(first.protocol.envelope["worker"]["ranks"], [0, 1])
        self.assertEqual(second.protocol.envelope["worker"]["ranks"], [2])
        self.assertEqual(second.protocol.envelope["controller"], {"host": LOOPBACK, "port": controller.port})
        self.assertEqual(controller.state()["phase"], "training")
        for host in (first, second):
            host.exit_all(0)
            host.close()
        self.assertEqual(controller.wait(), 0)
        self.assertIn("the run is done", controller.log)

    def test_rank_failure_aborts_every_host_and_exits_1(self) -> None:
        controller = self.start("--target-ranks", "3")
        first, second = self.form(controller)
        first.socket.sendall(first.protocol.encode_exit(1, 3))
        for host in (first, second):
            (abort,) = host.read_remaining()
            self.assertIsInstance(abort, Abort)
            assert isinstance(abort, Abort)
            for part in ("gpu-a", "rank 1", "code 3"):
                self.assertIn(part, abort.reason)
            host.close()
        self.assertEqual(controller.wait(), 1)
        line = controller.wait_for_log("exited with")
        for part in ("gpu-a", "rank 1", "code 3"):
            self.assertIn(part, line)

    def test_early_disconnect_fails_the_run(self) -> None:
        controller = self.start("--target-ranks", "3")
        first, second = self.form(controller)
        second.close()
        (abort,) = first.read_remaining()
        assert isinstance(abort, Abort)
        for part in ("gpu-b", "closed", "rank 2"):
            self.assertIn(part, abort.reason)
        self.assertEqual(controller.wait(), 1)

    def test_on_loss_continue_sends_no_abort_but_exits_1(self) -> None:
        controller = self.start("--target-ranks", "3", "--on-loss", "continue")
        first, second = self.form(controller)
        second.close()
        controller.wait_for_log("lost host 'gpu-b'")
        first.exit_all(0)
        first.socket.shutdown(socket.SHUT_WR)
        self.assertEqual(first.read_remaining(), [])
        self.assertEqual(controller.wait(), 1)

    def test_hold_keeps_serving_the_last_state(self) -> None:
        controller = self.start("--target-ranks", "3", "--after-run", "hold")
        for host in self.form(controller):
            host.exit_all(0)
            host.close()
        controller.wait_for_state(phase="done", joined_ranks=3, joined_hosts=2)
        late = self.connect_client(controller).join("gpu-c")
        self.assertTrue(str(getattr(late, "reason", late)).startswith("window-closed: "), late)
        self.assertIsNone(controller.process.poll())
        self.assertEqual(controller.stop(), -signal.SIGTERM)

    def test_rearm_opens_an_empty_window_with_a_new_salt(self) -> None:
        controller = self.start("--target-ranks", "3", "--after-run", "rearm")
        salts = []
        for _ in range(2):
            controller.wait_for_state(phase="waiting", joined_ranks=0, members=[])
            hosts = self.form(controller)
            salts.append(hosts[0].protocol.salt)
            for host in hosts:
                host.exit_all(0)
                host.close()
        controller.wait_for_state(phase="waiting", joined_ranks=0, joined_hosts=0)
        self.assertNotEqual(salts[0], salts[1])
        until(lambda: controller.log.count("the run is done") == 2, "both runs to end")

    def test_rearm_opens_a_window_after_a_failed_run(self) -> None:
        controller = self.start("--target-ranks", "3", "--after-run", "rearm")
        first, second = self.form(controller)
        first.socket.sendall(first.protocol.encode_exit(0, 3))
        for host in (first, second):
            host.read_remaining()
            host.close()
        controller.wait_for_state(phase="waiting", joined_ranks=0)
        self.form(controller)


class OpenWindowTests(ProcessTestCase):
    def setUp(self) -> None:
        self.controller = self.share("--min-rank-start", "8")

    def test_the_port_file_has_the_port_and_a_newline(self) -> None:
        text = self.controller.port_file.read_text()
        self.assertRegex(text, r"\A[1-9][0-9]{0,4}\n\Z")
        with socket.create_connection((LOOPBACK, int(text))):
            pass
        self.assertEqual([path.name for path in self.controller.directory.glob("*port*")], ["port"])

    def test_log_shows_the_address_and_join_command(self) -> None:
        self.controller.wait_for_log(f"listening on 127.0.0.1:{self.controller.port}")
        self.controller.wait_for_log(f"fdl join 127.0.0.1:{self.controller.port} --bin PROGRAM")
        self.assertNotIn("--token", self.controller.log)

    def test_state_response_has_the_expected_headers_and_keys(self) -> None:
        response = self.controller.http(b"GET /state.json HTTP/1.1\r\nHost: localhost\r\n\r\n")
        head = head_of(response)
        self.assertTrue(head.startswith("HTTP/1.1 200 "), head)
        lines = [line.lower() for line in head.split("\r\n")]
        for line in (
            "content-type: application/json",
            f"content-length: {len(body_of(response))}",
            "cache-control: no-cache",
            "access-control-allow-origin: *",
            "connection: close",
        ):
            self.assertIn(line, lines)
        state = json.loads(body_of(response))
        self.assertEqual(list(state), STATE_KEYS)
        self.assertEqual((state["phase"], state["min_rank_start"]), ("waiting", 8))

    def test_hello_may_arrive_byte_by_byte(self) -> None:
        client = self.connect_client(self.controller)
        hello = client.protocol.hello(make_hello("slow-host"))
        client.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for index in range(len(hello)):
            client.socket.sendall(hello[index : index + 1])
        self.assertIsInstance(client.next(), Accept)


class DaemonTests(ProcessTestCase):
    def test_parent_exits_0_and_pidfile_is_removed_after_the_run(self) -> None:
        for code, outcome in ((0, "the run is done"), (3, "the run has failed")):
            with self.subTest(outcome=outcome):
                controller = self.start("--target-ranks", "1", daemonize=True)
                self.assertEqual(controller.wait(), 0)
                self.assertNotEqual(controller.pid, controller.process.pid)
                self.assertTrue(alive(controller.pid))
                self.assertEqual(controller.pidfile.read_text(), str(controller.pid))
                host = self.admit_host(controller, "gpu-a")
                self.assertIsInstance(host.next(), WorldFormed)
                host.exit_all(code)
                host.socket.shutdown(socket.SHUT_WR)
                self.assertEqual(len(host.read_remaining()), 1 if code else 0)
                controller.wait_for_server_exit()
                self.assertFalse(controller.pidfile.exists())
                self.assertIn(outcome, controller.log)

    def test_pidfile_is_removed_on_sigterm(self) -> None:
        # A new interpreter covers the real order of imports and daemonization.
        controller = self.start("--min-rank-start", "2", daemonize=True, fresh=True)
        host = self.admit_host(controller, "gpu-a")
        controller.send_signal(signal.SIGTERM)
        (abort,) = host.read_remaining()
        self.assertIsInstance(abort, Abort)
        controller.wait_for_server_exit()
        self.assertFalse(controller.pidfile.exists())


class SignalTests(ProcessTestCase):
    def test_joined_hosts_get_abort_and_the_process_dies_by_that_signal(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            with self.subTest(signal=number.name):
                controller = self.start("--min-rank-start", "8", scale=NO_TIMEOUT_SCALE)
                hosts = [self.admit_host(controller, name) for name in ("gpu-a", "gpu-b")]
                controller.send_signal(number)
                for host in hosts:
                    self.assert_aborted(host, "controller.*stopped")
                self.assertEqual(controller.wait(), -number)

    def test_sigusr1_and_sigusr2_are_ignored(self) -> None:
        controller = self.start("--min-rank-start", "8")
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            controller.send_signal(number)
            controller.wait_for_state(phase="waiting")

    def test_sigterm_aborts_a_formed_world(self) -> None:
        controller = self.start("--target-ranks", "1")
        host = self.admit_host(controller, "gpu-a")
        self.assertIsInstance(host.next(), WorldFormed)
        controller.send_signal(signal.SIGTERM)
        self.assert_aborted(host, "controller.*stopped")
        self.assertEqual(controller.wait(), -signal.SIGTERM)
