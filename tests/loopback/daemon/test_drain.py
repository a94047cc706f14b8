"""``--drain``: handing the port to a successor while hosts and ranks keep connecting."""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import ssl
import tempfile
import threading
from pathlib import Path
from typing import Any
from unittest import mock

from flodl_tw.core.errors import SettingError
from flodl_tw.core.store.wire import Opcode
from flodl_tw.core.wire.messages import WorldFormed
from flodl_tw.daemon.handover import ACTIVE_SOCKET, YES, Handover, PredecessorClient, find_predecessor
from flodl_tw.storage.state_dir import get_lock, lock_state_dir, state_dir_path
from tests.loopback.agents import PYTHON, AgentTestCase, is_stopped
from tests.loopback.process import LOOPBACK, TWISTD, WAIT, Twistd, body_of, is_closed_by_peer, read_all, reset, until
from tests.support.certificates import issue_certificate, read_pin, write_pair
from tests.support.ports import free_port
from tests.support.store_client import PING, PONG, BlockingClient
from tests.unit.core.store.queries import HELLO, q

# Connects to the store before and after a file appears, then fails so that round 1 connects again.
LATE_RANK = """
import os, socket, sys, time
def query_store(when):
    with socket.create_connection((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))) as store:
        store.sendall(bytes.fromhex(sys.argv[1]))
        assert store.recv(1)
    print("queried", when, flush=True)
if os.environ["TORCHELASTIC_RESTART_COUNT"] == "1":
    query_store("again")
    sys.exit()
query_store("early")
while not os.path.exists(sys.argv[2]):
    time.sleep(0.01)
query_store("late")
sys.exit(1)
"""


class HealthPoller:
    """Requests ``/healthz`` in a loop, optionally over TLS, and records failures."""

    def __init__(self, port: int, tls: ssl.SSLContext | None = None) -> None:
        self._tls = tls
        self.successes = 0
        self.failures: list[str] = []
        self._port = port
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._poll)
        self._thread.start()

    def _poll(self) -> None:
        while not self._stopped.wait(0.002):
            try:
                with self._connect() as client:
                    client.sendall(b"GET /healthz HTTP/1.0\r\n\r\n")
                    response = read_all(client)
            except OSError as error:
                response = repr(error).encode()
            if b" 200 " in response:
                self.successes += 1
            else:
                self.failures.append(response.decode())

    def _connect(self) -> socket.socket:
        client = socket.create_connection((LOOPBACK, self._port), WAIT)
        return client if self._tls is None else self._tls.wrap_socket(client)

    def close(self) -> None:
        self._stopped.set()
        self._thread.join()


class DrainTestCase(AgentTestCase):
    """Starts controllers that share a port and a state directory."""

    def setUp(self) -> None:
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        # This exceeds the length limit of a Unix socket path.
        self.state = Path(temp_dir.name, "long" * 30)
        self.port = free_port()

    def launch_controller(self, *options: str, **kwargs: Any) -> Twistd:
        """Start another controller without waiting for it to listen."""
        argv = ("--drain", "--target-ranks", "1", *options)
        return self.launch(*argv, port=self.port, state_dir=str(self.state), **kwargs)

    def phases(self, controller: Twistd) -> list[str | None]:
        """Return the final phase of each run, newest first, or None for an active run."""
        runs = json.loads(body_of(controller.http(b"GET /runs HTTP/1.0\r\n\r\n")))["runs"]
        return [run["phase"] for run in runs]


class PlaintextDrainTests(DrainTestCase):
    def test_handover_refuses_no_connection_and_old_run_completes(self) -> None:
        old = self.launch_controller("--after-run", "rearm").listening()
        host = self.admit_host(old, "gpu-a")
        self.assertIsInstance(host.next(), WorldFormed)
        early = BlockingClient(self.port)
        self.addCleanup(early.close)
        early.socket.sendall(q(Opcode.SET, b"step", b"7"))
        self.assertEqual(early.query(PING, len(PONG)), PONG)
        poller = HealthPoller(self.port)
        self.addCleanup(poller.close)
        new = self.launch_controller().listening()
        # A late rank must reach the old controller's store.
        late = BlockingClient(self.port)
        self.addCleanup(late.close)
        self.assertEqual(late.query(q(Opcode.GET, b"step")), b"7")
        self.assertEqual(new.state()["phase"], "waiting")
        self.assertEqual(self.phases(new), [None, None])
        third = self.launch_controller()
        self.assertEqual(third.wait(), 2)
        self.assertIn("still draining", third.stderr)
        host.exit_all(0)
        host.close()
        self.assertEqual(old.wait(), 0)
        self.assertEqual(self.phases(new), [None, "done"])
        self.assertIsInstance((other := self.admit_host(new, "gpu-b")).next(), WorldFormed)
        seen = poller.successes
        poller.close()
        self.assertEqual(poller.failures, [])
        self.assertGreater(seen, 0)
        other.exit_all(0)
        other.close()
        self.assertEqual(new.wait(), 0)

    def test_idle_predecessor_exits_immediately(self) -> None:
        for _ in range(3):
            old, new = self.launch_controller().listening(), self.launch_controller().listening()
            self.assertEqual(old.wait(), 0)
            self.assertEqual(new.state()["phase"], "waiting")
            self.assertEqual(new.stop(), -15)

    def test_rank_from_secondary_address_is_handed_over_once(self) -> None:
        first, second = self.launch_controller().listening(), self.launch_controller().listening()
        self.assertEqual(first.wait(), 0)
        host = self.admit_host(second, "gpu-a")
        self.assertIsInstance(host.next(), WorldFormed)
        self.launch_controller().listening()
        # The second controller is both a successor and a predecessor, and must not forward to itself.
        with socket.create_connection((LOOPBACK, self.port), WAIT, ("127.0.0.2", 0)) as late:
            late.sendall(HELLO + PING)
            self.assertEqual(late.recv(len(PONG)), PONG)
        host.exit_all(0)
        host.close()
        self.assertEqual(second.wait(), 0)

    def test_handover_is_refused_while_hosts_wait_in_join_window(self) -> None:
        old = self.launch_controller("--target-ranks", "2", "--min-rank-start", "2").listening()
        host = self.admit_host(old, "gpu-a")
        new = self.launch_controller()
        self.assertEqual(new.wait(), 2)
        self.assertRegex(new.stderr, r"\Aflodl-controller: --drain.*1 host .*join window.*\n\Z")
        self.admit_host(old, "gpu-b")
        self.assertIsInstance(host.next(), WorldFormed)

    def test_failed_successor_startup_leaves_predecessor_serving(self) -> None:
        old = self.launch_controller("--after-run", "rearm").listening()
        poller = HealthPoller(self.port)
        self.addCleanup(poller.close)
        nowhere = str(self.state / "nowhere" / "file")
        for options, command in (
            (("--event-log", nowhere), TWISTD),
            (("--tls-cert", nowhere, "--tls-key", nowhere), TWISTD),
            # The log file is opened after the service has been built.
            ((), (*TWISTD, "--logfile", nowhere)),
        ):
            with self.subTest(options=options, command=command):
                self.assertNotEqual(self.launch_controller(*options, command=command).wait(), 0)
                self.assertEqual(old.state()["phase"], "waiting")
        poller.close()
        self.assertEqual(poller.failures, [])
        self.launch_controller().listening()
        self.assertEqual(old.wait(), 0)

    def test_burst_of_late_ranks_reaches_predecessor(self) -> None:
        old = self.launch_controller().listening()
        host = self.admit_host(old, "gpu-a")
        self.assertIsInstance(host.next(), WorldFormed)
        self.launch_controller().listening()
        # 200 connections overflow the stopped controller's datagram queue.
        old.send_signal(signal.SIGSTOP)
        until(lambda: is_stopped(old.pid), "the controller to stop")
        late = [BlockingClient(self.port) for _ in range(200)]
        for client in late:
            self.addCleanup(client.close)
            client.socket.sendall(PING)
        third = self.launch_controller()
        self.assertEqual(third.wait(), 2)
        self.assertIn("still draining", third.stderr)
        old.send_signal(signal.SIGCONT)
        for client in late:
            self.assertEqual(client.query(b"", len(PONG)), PONG)
        host.exit_all(0)
        host.close()
        self.assertEqual(old.wait(), 0)

    def test_successor_can_be_replaced_while_predecessor_drains(self) -> None:
        old = self.launch_controller().listening()
        host = self.admit_host(old, "gpu-a")
        self.assertIsInstance(host.next(), WorldFormed)
        for number in (signal.SIGKILL, signal.SIGTERM):
            self.assertEqual(self.launch_controller().listening().stop(number), -number)
        new = self.launch_controller().listening()
        late = BlockingClient(self.port)
        self.addCleanup(late.close)
        self.assertEqual(late.query(PING, len(PONG)), PONG)
        another = self.launch_controller()
        self.assertEqual(another.wait(), 2)
        self.assertIn("still draining", another.stderr)
        host.exit_all(0)
        host.close()
        self.assertEqual(old.wait(), 0)
        self.assertEqual(self.phases(new)[-1], "done")
        self.launch_controller().listening()
        self.assertEqual(new.wait(), 0)

    def test_run_is_marked_cut_off_when_predecessor_is_killed(self) -> None:
        old = self.launch_controller().listening()
        self.assertIsInstance(self.admit_host(old, "gpu-a").next(), WorldFormed)
        new = self.launch_controller().listening()
        self.assertEqual(self.phases(new), [None, None])
        old.stop(signal.SIGKILL)
        self.assertEqual(self.phases(new), [None, "cut-off"])

    def test_predecessor_exits_0_even_if_its_run_fails(self) -> None:
        for options in ((), ("--after-run", "rearm")):
            with self.subTest(options=options):
                old = self.launch_controller(*options).listening()
                host = self.admit_host(old, "gpu-a")
                self.assertIsInstance(host.next(), WorldFormed)
                new = self.launch_controller().listening()
                host.exit_all(1)
                host.close()
                # On any other status, systemd would restart it and it would take the port back.
                self.assertEqual(old.wait(), 0)
                self.assertEqual(self.phases(new)[:2], [None, "failed"])
                new.stop()

    def test_interface_mismatch_logs_warning(self) -> None:
        for interface, warned in ((LOOPBACK, False), ("127.0.0.2", True), (None, True)):
            with self.subTest(interface=interface):
                old = self.launch_controller().listening()
                new = self.launch_controller(interface=interface).listening()
                new.wait_for_log("listening on 127.0.0.1")
                warning = f"--interface {interface or '(all)'}: --drain"
                self.assertEqual(any(warning in line and LOOPBACK in line for line in new.log.splitlines()), warned)
                self.assertEqual((old.wait(), new.stop()), (0, -15))

    def request_handover(self) -> PredecessorClient:
        """Request the running controller's listener and lock, without claiming the port yet."""
        directory = state_dir_path(self.state, self.port)
        predecessor = find_predecessor(directory)
        assert predecessor is not None
        self.addCleanup(predecessor.sock.close)
        assert predecessor.listener is not None
        self.addCleanup(predecessor.listener.close)
        lock = get_lock(directory)
        assert lock is not None
        self.addCleanup(os.close, lock)
        return predecessor

    def test_timed_out_claim_leaves_predecessor_serving(self) -> None:
        old = self.launch_controller().listening()
        predecessor = self.request_handover()
        old.send_signal(signal.SIGSTOP)
        until(lambda: is_stopped(old.pid), "the controller to stop")
        with mock.patch("flodl_tw.daemon.handover.REPLY_TIMEOUT_SECS", 0.1):
            for request in (predecessor.claim, self.request_handover):
                with self.assertRaisesRegex(SettingError, "within 0.1 s"):
                    request()
        old.send_signal(signal.SIGCONT)
        self.assertEqual(old.state()["phase"], "waiting")
        self.launch_controller().listening()
        self.assertEqual(old.wait(), 0)

    def test_claim_succeeds_if_predecessor_exits_during_handover(self) -> None:
        for number in (signal.SIGTERM, signal.SIGKILL):
            with self.subTest(number=number):
                old = self.launch_controller().listening()
                predecessor = self.request_handover()
                self.assertEqual(old.stop(number), -number)
                predecessor.claim()
                assert predecessor.listener is not None
                socket.create_connection((LOOPBACK, self.port), WAIT).close()
                predecessor.listener.accept()[0].close()
                # This process now holds the old port's lock.
                self.port = free_port()

    def test_predecessor_keeps_port_if_state_dir_is_unwritable(self) -> None:
        old = self.launch_controller().listening()
        predecessor = self.request_handover()
        (state_dir_path(self.state, self.port) / ACTIVE_SOCKET).unlink()
        with self.assertRaisesRegex(SettingError, "state directory.*No such file"):
            predecessor.claim()
        self.assertEqual(old.state()["phase"], "waiting")

    def test_connection_reset_during_handover_is_handled(self) -> None:
        old = self.launch_controller().listening()
        predecessor = self.request_handover()
        with socket.create_server((LOOPBACK, 0)) as server:
            client = socket.create_connection(server.getsockname(), WAIT)
            passed, _ = server.accept()
        with passed:
            reset(client)
            self.assertTrue(is_closed_by_peer(passed))
            predecessor.send_connection(HELLO + PING, passed.fileno())
        self.assertEqual(old.state()["phase"], "waiting")
        # Stopping flushes the log for the traceback check.
        self.assertEqual(old.stop(), -signal.SIGTERM)

    def test_successor_does_not_claim_port_if_state_dir_is_unwritable(self) -> None:
        predecessor, refused = mock.Mock(), mock.Mock(return_value=SystemExit(2))
        handover = Handover(mock.Mock(), self.state / "nowhere", mock.Mock(), predecessor, mock.Mock(), refused)
        self.addCleanup(handover.stopService)
        with self.assertRaises(SystemExit):
            handover.startService()
        self.assertRegex(str(refused.call_args), "--state-dir .*nowhere: .*written")
        predecessor.claim.assert_not_called()

    def test_successor_exits_with_reason_when_claim_is_refused(self) -> None:
        self.state = self.create_temp_dir()
        directory = lock_state_dir(self.state, self.port)
        lock = get_lock(directory)
        assert lock is not None
        self.addCleanup(os.close, lock)
        for daemonize, status in ((False, 2), (True, 1)):
            with (
                self.subTest(daemonize=daemonize),
                socket.create_server((LOOPBACK, self.port)) as listener,
                socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as old,
            ):
                old.settimeout(WAIT)
                (directory / ACTIVE_SOCKET).unlink(missing_ok=True)
                old.bind(str(directory / ACTIVE_SOCKET))
                new = self.launch_controller(daemonize=daemonize)
                for response, copies in ((YES + b"run", [listener.fileno(), lock]), (b"not now", [])):
                    _, (reply_fd,), _, _ = socket.recv_fds(old, 100, 1)
                    with socket.socket(fileno=reply_fd) as endpoint:
                        socket.send_fds(endpoint, [response], copies)
                self.assertEqual(new.wait(), status)
                reason = "port: not now"
                self.assertIn(reason, new.log)
                # A daemon also reports the reason on stderr.
                self.assertEqual(reason in new.stderr, daemonize)
                if daemonize:
                    # The daemon reports the error to its parent before it removes the file.
                    until(lambda new=new: not new.pidfile.exists(), "the daemon to remove its pidfile")
                self.assertFalse(new.pidfile.exists())

    def test_drain_with_uid_option_is_rejected(self) -> None:
        new = self.launch_controller(command=(*TWISTD, "--uid", str(os.geteuid() + 1)))
        self.assertEqual(new.wait(), 2)
        self.assertRegex(new.stderr, r"\Aflodl-controller: --drain: .* without --uid\n\Z")

    def test_claim_is_refused_if_host_joins_during_handover(self) -> None:
        old = self.launch_controller("--target-ranks", "2", "--min-rank-start", "2").listening()
        predecessor = self.request_handover()
        host = self.admit_host(old, "gpu-a")
        with self.assertRaisesRegex(SettingError, "1 host .*join window"):
            predecessor.claim()
        self.admit_host(old, "gpu-b")
        self.assertIsInstance(host.next(), WorldFormed)


class TlsDrainTests(DrainTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.temp_dir = self.create_temp_dir()
        certificate, key = write_pair(self.temp_dir, "controller", issue_certificate(None, "controller"))
        self.with_tls = ("--tls-cert", certificate, "--tls-key", key)
        self.pin = ("--tls-pin", read_pin(certificate))

    def test_late_and_restarted_ranks_reach_predecessor(self) -> None:
        unverified = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        unverified.check_hostname, unverified.verify_mode = False, ssl.CERT_NONE
        # In the third case the successor has no certificate, so it cannot inspect TLS connections.
        for number, (admission, successor_options) in enumerate(
            (("address", self.with_tls), ("agent", self.with_tls), ("address", ()))
        ):
            with self.subTest(admission=admission, successor_options=successor_options):
                resume = self.temp_dir / f"resume-{number}"
                options = ("--max-restarts", "1", "--store-admission", admission)
                old = self.launch_controller(*options, *self.with_tls).listening()
                program = (*PYTHON, LATE_RANK, (HELLO + PING).hex(), str(resume))
                host = self.join(self.port, "gpu-a", *self.pin, program=program)
                host.wait_for_output(b"queried early")
                poller = HealthPoller(self.port, unverified if successor_options else None)
                self.addCleanup(poller.close)
                new = self.launch_controller(*successor_options).listening()
                resume.touch()
                self.assertEqual((host.wait(), old.wait()), (0, 0))
                self.assertEqual(host.out.count(b"queried"), 3)
                self.assertEqual(new.state()["phase"], "waiting")
                poller.close()
                self.assertEqual(poller.failures, [])
                # The exact count depends on the machine's speed.
                self.assertGreater(poller.successes, 0)
                new.stop()

    def test_handover_is_refused_while_host_uses_tunnel(self) -> None:
        old = self.launch_controller(*self.with_tls).listening()
        tunnel = self.command("tunnel", f"{LOOPBACK}:{self.port}", *self.pin, "--port", "0")
        endpoint = int(re.findall(r":(\d+) to ", tunnel.wait_for_log("forwarding"))[0])
        host = self.join(endpoint, "gpu-a", program=("sleep", "3600"))
        host.wait_for_log("the world has formed")
        new = self.launch_controller(*self.with_tls)
        self.assertEqual(new.wait(), 2)
        self.assertIn("1 host behind flodl-tw tunnel", new.stderr)
        self.assertEqual(old.state()["phase"], "training")
