"""The store over real sockets: limits, slow clients and lifecycle. Also covers rank error reports."""

from __future__ import annotations

import json
import os
from contextlib import suppress
from pathlib import Path

from flodl_tw.core.store.wire import Opcode
from flodl_tw.core.wire.messages import Abort, WorldFormed
from tests.loopback.agents import PYTHON, AgentTestCase
from tests.loopback.process import (
    LOOPBACK,
    body_of,
    is_closed_by_peer,
    until,
)
from tests.support.running_store import VALUE, StoreTestCase
from tests.support.store_client import MIB, PING, PONG
from tests.unit.core.store.queries import HELLO, i64, many, q, text

POST = b"POST /abort HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n"
NOISE = (
    b"SSH-2.0-scan\r\n",
    b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    b"GET / HTTP/1.0\r\n\r\n",
    b"\0" * 64,
    b"\3\4\0\0\0\0\0\0\0/key\1\0\0\0\0\0\0\0",
    HELLO[:4] + b"scan",
    HELLO + b"\xff" * 64,
    HELLO + b"\1" + i64(-1),
    HELLO + b"\6" + i64(1 << 40),
    HELLO,
    HELLO[:3],
    b"",
)
# Writes an error file like torch's @record, and reports its path and directory mode.
FAILING_RANK = """
import json, os, stat, sys
path = os.environ["TORCHELASTIC_ERROR_FILE"]
directory = os.path.dirname(path)
stack = 'Traceback (most recent call last):\\n  File "train.py", line 12, in main\\n    load(7)\\nValueError: no'
extra = {"py_callstack": stack, "timestamp": "1"}
report = {"message": {"message": "ValueError: no such shard: 7", "extraInfo": extra}}
with open(path, "w") as file:
    json.dump(report, file)
with open(sys.argv[1], "w") as file:
    json.dump([path, stat.S_IMODE(os.stat(directory).st_mode)], file)
sys.exit(3)
"""
REASON = "exited with code 3 (ValueError: no such shard: 7, at train.py:12 in main: load(7))"


class ValueLimitTests(StoreTestCase):
    def test_8_mib_value_round_trips_and_a_larger_one_drops_only_its_client(self) -> None:
        controller = self.start_world()
        writer, reader = self.client(controller), self.client(controller)
        reader.socket.sendall(many(Opcode.WAIT, b"/big"))
        writer.socket.sendall(q(Opcode.SET, b"/big", VALUE))
        self.assertEqual(reader.read(1), b"\0")
        self.assertEqual(reader.query(q(Opcode.GET, b"/big")), VALUE)
        writer.socket.sendall(b"\1" + text(b"/more") + i64(len(VALUE) + 1))
        self.assertTrue(is_closed_by_peer(writer.socket))
        self.assertIn("8388608", controller.wait_for_log("8388609 bytes"))
        self.assertEqual(reader.query(q(Opcode.GETNUMKEYS), 8), i64(1))
        self.assertEqual(self.store_status(controller)["connected"], 1)

    def test_byte_and_key_limits_are_configurable(self) -> None:
        controller = self.start_world("--store-max-bytes", str(20 * MIB), "--store-max-keys", "3")
        client = self.client(controller)
        for number in (1, 2):
            client.socket.sendall(q(Opcode.SET, b"/%d" % number, VALUE))
        self.assertEqual(client.query(PING, 4), PONG)
        # The connection closes as soon as the limit is reached, possibly during this send.
        with suppress(BrokenPipeError, ConnectionResetError):
            client.socket.sendall(q(Opcode.SET, b"/3", VALUE))
        self.assertTrue(is_closed_by_peer(client.socket))
        controller.wait_for_log("20971520; raise --store-max-bytes")
        other = self.client(controller)
        self.assertEqual(other.query(q(Opcode.GETNUMKEYS), 8), i64(2))
        other.socket.sendall(q(Opcode.SET, b"/3", b"") + q(Opcode.SET, b"/4", b""))
        self.assertTrue(is_closed_by_peer(other.socket))
        controller.wait_for_log("3 keys; raise --store-max-keys")


class SlowReaderTests(StoreTestCase):
    def test_disconnect_during_a_response_releases_the_client(self) -> None:
        controller = self.start_world()
        other = self.client(controller)
        other.socket.sendall(q(Opcode.SET, b"/big", VALUE))
        slow = self.client(controller, 8192)
        slow.socket.sendall(q(Opcode.GET, b"/big") * 5)
        until(lambda: self.store_status(controller)["connected"] == 2, "two clients")
        slow.close()
        until(lambda: self.store_status(controller)["connected"] == 1, "one client")
        self.assertEqual(other.query(PING, 4), PONG)


class LifecycleTests(StoreTestCase):
    def test_port_scan_does_not_disturb_clients(self) -> None:
        controller = self.start_world()
        client = self.client(controller)
        client.socket.sendall(q(Opcode.SET, b"/k", b"v") + many(Opcode.WAIT, b"/later"))
        scans = [self.connect(controller, data=noise) for noise in NOISE for _ in range(5)]
        for scan in scans[::2]:
            scan.close()
        self.assertEqual(client.query(q(Opcode.GET, b"/k")), b"v")
        other = self.client(controller)
        other.socket.sendall(q(Opcode.SET, b"/later", b""))
        self.assertEqual(client.read(1), b"\0")
        self.assertEqual(controller.state()["phase"], "training")
        self.assertEqual(self.store_status(controller)["keys"], 2)
        self.host.exit_all()
        self.host.close()
        controller.wait_for_state(phase="done")

    def test_next_run_has_an_empty_store_but_old_connections_keep_their_keys(self) -> None:
        controller = self.start("--target-ranks", "1", "--after-run", "rearm")
        host = self.form_world(controller)
        old = self.client(controller)
        old.socket.sendall(q(Opcode.SET, b"/k", b"old"))
        self.assertEqual(old.query(q(Opcode.GETNUMKEYS), 8), i64(1))
        host.exit_all()
        host.close()
        controller.wait_for_state(phase="waiting")
        self.assertTrue(is_closed_by_peer(self.client(controller).socket))
        controller.wait_for_log("store channel: no world")
        self.form_world(controller)
        new = self.client(controller)
        self.assertEqual(new.query(q(Opcode.GETNUMKEYS), 8), i64(0))
        new.socket.sendall(q(Opcode.SET, b"/k", b"new"))
        self.assertEqual(new.query(q(Opcode.GET, b"/k")), b"new")
        self.assertEqual(old.query(q(Opcode.GET, b"/k")), b"old")

    def test_abort_refuses_new_clients_and_keeps_existing_ones(self) -> None:
        controller = self.start_world()
        client = self.client(controller)
        client.socket.sendall(many(Opcode.WAIT, b"/k"))
        until(lambda: self.store_status(controller)["waiting"], "a wait")
        controller.http(POST)
        (abort,) = self.host.read_remaining()
        self.assertIsInstance(abort, Abort)
        self.host.close()
        controller.wait_for_state(phase="failed")
        self.assertTrue(is_closed_by_peer(self.client(controller).socket))
        self.assertEqual(client.query(PING, 4), PONG)

    def test_disabled_store_refuses_clients(self) -> None:
        controller = self.start_world("--store", "off")
        self.assertTrue(is_closed_by_peer(self.client(controller).socket))
        controller.wait_for_log("store channel is not served")


class RankErrorTests(AgentTestCase):
    def test_exception_reaches_hosts_and_status_and_its_file_is_removed(self) -> None:
        controller = self.start("--target-ranks", "2", "--after-run", "hold")
        other = self.admit_host(controller, "gpu-b")
        report = self.create_temp_dir() / "report"
        agent = self.join(controller.port, "gpu-a", program=(*PYTHON, FAILING_RANK, str(report)))
        self.assertIsInstance(other.next(), WorldFormed)
        abort = other.next()
        assert isinstance(abort, Abort)
        self.assertTrue(abort.reason.endswith(f"of host 'gpu-a' {REASON}"), abort.reason)
        agent.wait_for_log("  train.py:12 in main: load(7)")
        agent.wait_for_log("  ValueError: no such shard: 7")
        self.assertEqual(agent.wait(), 3)
        path, mode = json.loads(report.read_text())
        self.assertEqual(mode, 0o700)
        self.assertFalse(Path(path).parent.exists())
        body = json.loads(body_of(controller.http(b"GET /run.json HTTP/1.0\r\n\r\n")))
        self.assertEqual(body["failure"], abort.reason)
        self.assertEqual([error["type"] for error in body["rank_errors"]], ["ValueError"])
        status = self.command("status", f"{LOOPBACK}:{controller.port}")
        self.assertEqual(status.wait(), 0)
        printed = status.out.decode()
        self.assertRegex(printed.splitlines()[0], "failed: rank 1 on gpu-a .* code 3")
        self.assertIn("  train.py:12 in main: load(7)\n  ValueError: no such shard: 7\n", printed)
        self.assertEqual(printed.count("no such shard"), 1, printed)

    def test_native_controller_gets_no_report_and_rank_no_error_file(self) -> None:
        launcher = self.start_launcher()
        report = self.create_temp_dir() / "report"
        program = (
            "import os, sys\n"
            "open(sys.argv[1], 'w').write(os.environ.get('TORCHELASTIC_ERROR_FILE', 'none'))\n"
            "sys.exit(3)"
        )
        environ = {"TORCHELASTIC_ERROR_FILE": os.devnull}
        self.join(launcher.port, "gpu-a", program=(*PYTHON, program, str(report)), environ=environ)
        launched = launcher.accept_host()
        launched.run()
        # This raises if the agent sends any extension frame.
        self.assertEqual([type(message).__name__ for message in launched.read_remaining()], ["RankExited"])
        self.assertEqual(report.read_text(), "none")
