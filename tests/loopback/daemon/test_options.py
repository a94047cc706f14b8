"""Option validation, busy ports and admission modes under a real ``twistd``."""

from __future__ import annotations

import errno
import fcntl
import os
import re
import signal
import socket
import stat
import subprocess
import tempfile
import unittest
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from flodl_tw.core.wire.messages import Accept
from tests.loopback.forking import spawn, start_server
from tests.loopback.process import (
    LOOPBACK,
    TWISTD,
    TWISTD_MODULES,
    WAIT,
    Client,
    ProcessTestCase,
    Twistd,
    body_of,
    environment,
    is_closed_by_peer,
)
from tests.loopback.users import require_other_user
from tests.support.capabilities import needs_ipv6
from tests.support.ports import free_port

TOKEN = "00112233445566778899aabbccddeeff"
OTHER_TOKEN = "ffeeddccbbaa99887766554433221100"
LONG_LABEL = "a" * 70

# The options, and fragments that the one-line error must contain.
BAD_OPTIONS: tuple[tuple[tuple[str, ...], tuple[str, ...]], ...] = (
    (("--port", "http"), ("--port", "'http'", "integer", "0 to 65535")),
    (("--port", "65536"), ("--port '65536'", "0 to 65535")),
    (("--port", "-1"), ("--port '-1'", "0 to 65535")),
    (("--port", "0"), ("--port 0", "--port-file")),
    (("-p", "nine"), ("--port", "'nine'", "0 to 65535")),
    (("--min-rank-start", "0"), ("--min-rank-start '0'", "1")),
    (("--min-rank-start", "1.5"), ("--min-rank-start", "'1.5'", "integer")),
    (("--min-rank-start", "4", "--target-ranks", "3"), ("--target-ranks 3", "--min-rank-start, 4", "lower")),
    (("--start", "manual", "--target-ranks", "3"), ("--target-ranks 3", "--start manual", "--start hybrid")),
    (("--join-timeout", "-5"), ("--join-timeout '-5'", "from 1", "use")),
    (("--join-timeout", "5x"), ("--join-timeout", "'5x'", "integer")),
    (("--join-timeout", "60", "--max-join-timeout", "59"), ("--max-join-timeout 59", "--join-timeout, 60 s", "raise")),
    (("--start", "now"), ("--start", "'now'", "auto, manual, hybrid")),
    (("--backend", "mpi"), ("--backend", "'mpi'", "nccl, cpu")),
    (("--on-loss", "retry"), ("--on-loss", "'retry'", "abort, continue")),
    (("--after-run", "loop"), ("--after-run", "'loop'", "exit, hold, rearm")),
    (("--max-rejects", "-1"), ("--max-rejects '-1'", "from 0", "correct")),
    (("--max-pending", "0"), ("--max-pending '0'", "from 1", "correct")),
    (("--max-pending-per-host", "many"), ("--max-pending-per-host", "'many'", "integer")),
    (("--dataset-sig", "abc"), ("--dataset-sig", "'abc'", "64 hex digits", "copy")),
    (("--model-sig", "g" * 64), ("--model-sig", "ggg", "64 hex digits", "copy")),
    # glibc rejects this name without asking a DNS server, which could be slow or answer for any name.
    (("--interface", "no!such.invalid"), ("--interface no!such.invalid", "resolve", "addresses")),
    (("--interface", LONG_LABEL), (f"--interface {LONG_LABEL}", "resolve", "addresses")),
    (("--interface", "203.0.113.9"), ("--interface 203.0.113.9", "bound", "addresses")),
    (("--token-file", "no-such-file"), ("--token-file no-such-file", "No such file", "check")),
    (("--token-file", "."), ("--token-file .", "directory", "check")),
    (("--token-file", "short"), ("--token-file short", "32 hex digits", "5 characters", "flodl-tw token")),
    (("--token-file", "not-hex"), ("--token-file not-hex", "32 hex digits", "flodl-tw token")),
    (("--token-file", "empty"), ("--token-file empty", "32 hex digits", "flodl-tw token")),
    (("--token-file", "open-mode"), ("--token-file open-mode", "0644", "chmod 600 open-mode")),
    (("--token-file", "group-mode"), ("--token-file group-mode", "0640", "chmod 600 group-mode")),
    (("--token-file", "good", "--open-admission"), ("--open-admission", "--token-file", "remove")),
    (("--drain",), ("--drain", "--port 0", "fixed --port")),
    (("--state-dir", "short"), ("--state-dir", "/short/", "directory")),
    (("--state-dir", "/proc/nowhere"), ("--state-dir /proc/nowhere", "directory")),
    (("--port-file", "no-such-directory/port"), ("--port-file", "no-such-directory/port", "No such file")),
)

BAD_ENVIRONMENTS: tuple[tuple[str, tuple[str, ...]], ...] = (
    (" ", ("FLODL_JOIN_TOKEN", "32 hex digits", "0 characters", "flodl-tw token")),
    ("s3cret-that-nobody-sees", ("FLODL_JOIN_TOKEN", "(not shown)", "32 hex digits", "flodl-tw token")),
    ("s3cret" + "z" * 26, ("FLODL_JOIN_TOKEN", "(not shown)", "32 hex digits", "flodl-tw token")),
)


def write(path: Path, text: str, mode: int = 0o600) -> None:
    path.write_text(text)
    path.chmod(mode)


@dataclass(frozen=True)
class ProcessResult:
    """The result of a ``twistd`` process. ``created_files`` is filled only for a daemon."""

    status: int
    stdout: str
    stderr: str
    created_files: list[str]


class RefusalTestCase(unittest.TestCase):
    def setUp(self) -> None:
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        self.directory = Path(temp_dir.name)
        write(self.directory / "good", TOKEN)
        write(self.directory / "short", TOKEN[:5])
        write(self.directory / "not-hex", "g" + TOKEN[1:])
        write(self.directory / "empty", "")
        write(self.directory / "open-mode", TOKEN, 0o644)
        write(self.directory / "group-mode", TOKEN, 0o640)

    def run_twistd(
        self, *options: str, environ: Mapping[str, str] | None = None, daemonize: bool = False
    ) -> ProcessResult:
        """Run ``twistd`` until it exits. A daemon gets its own directory."""
        directory = Path(tempfile.mkdtemp(dir=self.directory)) if daemonize else self.directory
        argv = (*(() if daemonize else ("-n", "--pidfile=")), "flodl-controller", *options)
        env = environment({"HOME": str(self.directory), **(environ or {})})
        with tempfile.TemporaryDirectory(prefix="flodl-tw-") as output:
            out, err = Path(output, "out"), Path(output, "err")
            process = spawn(
                (*TWISTD, *argv), start_server(*TWISTD_MODULES), stdout=out, stderr=err, cwd=directory, env=env
            )
            self.addCleanup(process.kill)
            result = process.wait(WAIT), out.read_text(), err.read_text()
        created_files = sorted(path.name for path in directory.iterdir()) if daemonize else []
        if "twistd.pid" in created_files:
            os.kill(int((directory / "twistd.pid").read_text()), signal.SIGKILL)
        return ProcessResult(*result, created_files)

    def assert_one_line(self, result: ProcessResult, parts: tuple[str, ...]) -> None:
        self.assertEqual(
            (result.status, result.stderr.count("\n")), (2, 1), result.stderr[-1000:] + result.stdout[-1000:]
        )
        self.assertEqual(result.stdout, "")
        self.assertTrue(result.stderr.startswith("flodl-controller: "), result.stderr)
        for part in parts:
            self.assertIn(part, result.stderr)


class InvalidSettingTests(RefusalTestCase):
    def test_each_bad_option_is_refused_with_one_line(self) -> None:
        for options, parts in BAD_OPTIONS:
            with self.subTest(options=options):
                self.assert_one_line(self.run_twistd(*self.with_defaults(options)), parts)

    def test_error_is_identical_in_a_fresh_interpreter(self) -> None:
        fresh = subprocess.run(
            [*TWISTD, "-n", "flodl-controller", "--port", "65536"], cwd=self.directory, capture_output=True, text=True
        )
        result = self.run_twistd("--port", "65536")
        self.assert_one_line(result, ("--port '65536'",))
        self.assertEqual((fresh.returncode, fresh.stdout, fresh.stderr), (2, "", result.stderr))

    def with_defaults(self, options: tuple[str, ...]) -> tuple[str, ...]:
        """Add a port, interface and state directory unless ``options`` sets them."""
        names = set(options)
        defaults: tuple[str, ...] = ()
        if not names & {"--port", "-p"}:
            # Port 0 can never be busy.
            defaults += ("--port", "0")
            defaults += () if "--port-file" in names else ("--port-file", "port")
        if "--interface" not in names:
            # The state directory is only checked if a token must be stored.
            defaults += ("--interface", "0.0.0.0" if "--state-dir" in names else LOOPBACK)
        if "--state-dir" not in names:
            defaults += ("--state-dir", "state")
        return (*defaults, *options)

    def test_a_bad_token_in_the_environment_is_refused_and_not_shown(self) -> None:
        for token, parts in BAD_ENVIRONMENTS:
            with self.subTest(token=token):
                result = self.run_twistd(*self.with_defaults(()), environ={"FLODL_JOIN_TOKEN": token})
                self.assert_one_line(result, parts)
                self.assertNotIn("s3cret", result.stderr)

    def test_error_omits_the_contents_of_an_invalid_token_file(self) -> None:
        for name in ("short", "not-hex", "open-mode"):
            with self.subTest(file=name):
                result = self.run_twistd(*self.with_defaults(("--token-file", name)))
                self.assertEqual(result.status, 2)
                self.assertNotIn(TOKEN[1:5], result.stderr)

    def test_token_variable_conflicts_with_open_admission(self) -> None:
        result = self.run_twistd(*self.with_defaults(("--open-admission",)), environ={"FLODL_JOIN_TOKEN": TOKEN})
        self.assert_one_line(result, ("--open-admission", "FLODL_JOIN_TOKEN", "remove"))

    def test_ambiguous_interface_name_lists_its_addresses(self) -> None:
        addresses = sorted({info[4][0] for info in socket.getaddrinfo("localhost", None, type=socket.SOCK_STREAM)})
        if len(addresses) < 2:
            self.skipTest("localhost has one address here")
        result = self.run_twistd("--port", "0", "--port-file", "port", "--interface", "localhost")
        self.assert_one_line(result, ("--interface localhost", *map(str, addresses), "choose one"))

    def test_unknown_option_exits_2(self) -> None:
        self.assertEqual(self.run_twistd("--no-such-option").status, 2)

    def test_invalid_stored_token_is_refused_with_its_path(self) -> None:
        port = free_port()
        for text, mode, part in ((TOKEN, 0o644, "0644"), ("rubbish", 0o600, "32 hex digits")):
            with self.subTest(part=part):
                directory = self.directory / "state" / str(port)
                directory.mkdir(parents=True, exist_ok=True)
                write(directory / "token", text, mode)
                result = self.run_twistd("--port", str(port), "--state-dir", "state")
                self.assert_one_line(result, (str(directory / "token"), part))


class BusyPortTests(RefusalTestCase):
    """A busy port is reported before ``twistd`` daemonizes."""

    def occupy(self, family: socket.AddressFamily, address: str) -> int:
        """Listen on ``address`` and return the port."""
        holder = socket.socket(family, socket.SOCK_STREAM)
        self.addCleanup(holder.close)
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if family is socket.AF_INET6:
            holder.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        holder.bind((address, 0))
        holder.listen()
        return int(holder.getsockname()[1])

    def test_busy_port_error_shows_how_to_find_its_owner(self) -> None:
        self.check_busy_port(socket.AF_INET, "0.0.0.0", LOOPBACK)

    @needs_ipv6
    def test_busy_ipv6_port_error_shows_how_to_find_its_owner(self) -> None:
        self.check_busy_port(socket.AF_INET6, "::", "::1")

    def check_busy_port(self, family: socket.AddressFamily, *addresses: str) -> None:
        for address in addresses:
            for daemonize in (False, True):
                with self.subTest(address=address, daemonize=daemonize):
                    port = self.occupy(family, address)
                    result = self.run_twistd("--port", str(port), "--state-dir", "state", daemonize=daemonize)
                    self.assert_one_line(result, (f"--port {port}", "in use", f"ss -ltnp 'sport = :{port}'", "choose"))
                    self.assertEqual(result.created_files, [])

    def test_port_in_use_on_another_interface_is_available(self) -> None:
        port = self.occupy(socket.AF_INET, "127.0.0.2")
        controller = Twistd(port=port)
        self.addCleanup(controller.close)
        controller.listening()

    def test_second_controller_is_refused_without_affecting_the_first(self) -> None:
        first = Twistd("--min-rank-start", "8")
        self.addCleanup(first.close)
        port = first.listening().port
        for daemonize in (False, True):
            with self.subTest(daemonize=daemonize):
                result = self.run_twistd("--port", str(port), "--interface", LOOPBACK, daemonize=daemonize)
                self.assert_one_line(result, (f"--port {port}", "in use"))
        self.assertEqual(first.state()["phase"], "waiting")

    def test_locked_state_directory_is_refused(self) -> None:
        port = free_port()
        directory = self.directory / "state" / f"{socket.gethostname()}-{port}"
        directory.mkdir(parents=True)
        with (directory / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            for daemonize in (False, True):
                with self.subTest(daemonize=daemonize):
                    result = self.run_twistd(
                        *("--port", str(port), "--state-dir", str(self.directory / "state")), daemonize=daemonize
                    )
                    self.assert_one_line(result, ("--state-dir", str(directory), "lock", "each its own --state-dir"))

    def test_daemon_holds_the_lock_until_it_exits(self) -> None:
        controller = Twistd("--min-rank-start", "8", daemonize=True, interface=None)
        self.addCleanup(controller.close)
        self.assertEqual(controller.listening().wait(), 0)
        with (controller.directory / "state" / f"{socket.gethostname()}-{controller.port}" / "lock").open("w") as lock:
            with self.assertRaises(OSError) as held:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            self.assertEqual(held.exception.errno, errno.EWOULDBLOCK)
            controller.stop()
            controller.wait_for_server_exit()
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


class VariableTests(ProcessTestCase):
    def test_misspelled_variable_gets_a_warning(self) -> None:
        controller = self.start(environ={"FLODL_TW_TARGET_RANK": "8"})
        controller.wait_for_log("Did you mean FLODL_TW_TARGET_RANKS?")


class RestartTests(ProcessTestCase):
    def test_killed_controller_can_rebind_its_port(self) -> None:
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        port = free_port()
        first = self.start("--min-rank-start", "8", port=port, directory=Path(temp_dir.name))
        host = self.admit_host(first, "gpu-a")
        silent = self.connect(first)
        self.assertEqual(first.stop(signal.SIGKILL), -signal.SIGKILL)
        self.assertTrue(first.pidfile.exists())
        self.assertTrue(is_closed_by_peer(silent))
        with self.assertRaises(EOFError):
            host.next()
        second = self.start("--min-rank-start", "8", port=port, directory=Path(temp_dir.name))
        self.assertIsInstance(self.connect_client(second).join("gpu-a"), Accept)
        self.assertEqual(second.pidfile.read_text(), str(second.pid))


class AdmissionTests(ProcessTestCase):
    def test_loopback_bind_uses_open_admission(self) -> None:
        self.check_open_admission(LOOPBACK, "127.0.0.2")

    @needs_ipv6
    def test_ipv6_loopback_bind_uses_open_admission(self) -> None:
        self.check_open_admission("::1", "::ffff:127.0.0.1")

    def check_open_admission(self, *interfaces: str) -> None:
        for interface, controller in [
            (interface, self.launch("--min-rank-start", "8", interface=interface)) for interface in interfaces
        ]:
            with self.subTest(interface=interface):
                controller.listening()
                host = self.connect_client(controller, interface)
                response = host.join("gpu-a")
                assert isinstance(response, Accept)
                self.assertRegex(str(response.salt_hex), r"\A[0-9a-f]{32}\Z")
                controller.wait_for_log("admission open")
                self.assertFalse(list(controller.directory.glob("state/*/token")))

    def test_bind_is_limited_to_one_loopback_address(self) -> None:
        controller = self.start("--min-rank-start", "8", interface="127.0.0.2")
        with self.assertRaises(ConnectionRefusedError):
            socket.create_connection((LOOPBACK, controller.port), 2)

    def test_loopback_bind_ignores_a_stored_token(self) -> None:
        port = free_port()
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        directory = Path(temp_dir.name) / "state" / str(port)
        directory.mkdir(parents=True)
        write(directory / "token", TOKEN + "\n")
        controller = self.start("--min-rank-start", "8", port=port, directory=Path(temp_dir.name))
        self.assertIsInstance(self.connect_client(controller).join("gpu-a"), Accept)

    def test_default_bind_stores_a_generated_token(self) -> None:
        self.check_default_bind(LOOPBACK)

    @needs_ipv6
    def test_default_bind_is_dual_stack(self) -> None:
        self.check_default_bind(LOOPBACK, "::1")

    def check_default_bind(self, *addresses: str) -> None:
        port = free_port()
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        tokens = []
        for _ in range(2):
            controller = self.start("--min-rank-start", "8", port=port, interface=None, directory=Path(temp_dir.name))
            file = Path(temp_dir.name) / "state" / f"{socket.gethostname()}-{port}" / "token"
            self.assertEqual(stat.S_IMODE(file.stat().st_mode), 0o600)
            self.assertEqual(stat.S_IMODE(file.parent.stat().st_mode), 0o700)
            text = file.read_text().strip()
            self.assertRegex(text, r"\A[0-9a-f]{32}\Z")
            tokens.append(text)
            for number, address in enumerate(addresses):
                response = self.connect_client(controller, address, token=bytes.fromhex(text)).join(f"gpu-{number}")
                self.assertEqual(response, Accept((number,), None, response.formation_wait_secs))  # type: ignore[union-attr]
            tokenless = Client(port)
            self.addCleanup(tokenless.close)
            with self.assertRaises(EOFError):
                tokenless.join("gpu-z")
            self.assertIn(f"127.0.0.1:{tokenless.socket.getsockname()[1]}", controller.wait_for_log("has no token"))
            log = controller.log
            self.assertIn(str(file), log)
            self.assertIn("--token", log)
            self.assertNotIn(text, log)
            self.assertNotIn(text, controller.stderr)
            page = controller.http(b"GET /run.json HTTP/1.0\r\n\r\n")
            self.assertIn(b"flodl-tw join", body_of(page))
            self.assertNotIn(text.encode(), page)
            self.assertEqual(controller.stop(), -signal.SIGTERM)
        self.assertEqual(tokens[0], tokens[1])

    def test_ipv4_wildcard_bind_requires_a_token(self) -> None:
        controller = self.start("--min-rank-start", "8", interface="0.0.0.0")
        with self.assertRaises(EOFError):
            self.connect_client(controller).join("gpu-a")

    @needs_ipv6
    def test_ipv4_wildcard_bind_refuses_ipv6(self) -> None:
        controller = self.start(interface="0.0.0.0", port=free_port())
        with self.assertRaises(ConnectionRefusedError):
            socket.create_connection(("::1", controller.port), 2)

    def test_open_admission_on_all_interfaces_warns_and_creates_no_token(self) -> None:
        controller = self.start("--min-rank-start", "8", "--open-admission", interface=None)
        self.assertIsInstance(self.connect_client(controller).join("gpu-a"), Accept)
        controller.wait_for_log("#warn] --open-admission:")
        self.assertFalse(list(controller.directory.glob("state/*/token")))

    def test_a_configured_token_is_needed_on_loopback_too(self) -> None:
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        write(Path(temp_dir.name) / "token", TOKEN + "\n")
        rows: tuple[tuple[tuple[str, ...], dict[str, str], str], ...] = (
            (("--token-file", str(Path(temp_dir.name) / "token")), {}, f"token in {temp_dir.name}/token;"),
            ((), {"FLODL_JOIN_TOKEN": TOKEN.upper()}, "FLODL_JOIN_TOKEN"),
            # The file takes precedence over the variable.
            (
                ("--token-file", str(Path(temp_dir.name) / "token")),
                {"FLODL_JOIN_TOKEN": OTHER_TOKEN},
                f"token in {temp_dir.name}/token;",
            ),
        )
        for controller, environ, source in [
            (self.launch("--min-rank-start", "8", *options, environ=environ, fresh=True), environ, source)
            for options, environ, source in rows
        ]:
            with self.subTest(source=source, environ=environ):
                controller.listening()
                response = self.connect_client(controller, token=bytes.fromhex(TOKEN)).join("gpu-a")
                self.assertEqual(type(response), Accept)
                with self.assertRaises(EOFError):
                    self.connect_client(controller).join("gpu-b")
                with self.assertRaises(EOFError):
                    self.connect_client(controller, token=b"w" * 16).join("gpu-c")
                controller.wait_for_log("authentication failed")
                log = controller.log
                self.assertIn(source, log)
                self.assertEqual(len(re.findall("has no token", log)), 1)
                self.assertEqual(len(re.findall("authentication failed", log)), 1)
                for text in (TOKEN, TOKEN.upper(), OTHER_TOKEN):
                    self.assertNotIn(text, log + controller.stderr)
                command = Path(f"/proc/{controller.pid}/cmdline").read_bytes()
                self.assertNotIn(TOKEN.encode(), command.lower())

    def test_state_directory_follows_environment_variables(self) -> None:
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        base = Path(temp_dir.name)
        rows = (
            ({"STATE_DIRECTORY": str(base / "a"), "XDG_STATE_HOME": str(base / "b")}, base / "a"),
            ({"XDG_STATE_HOME": str(base / "b")}, base / "b" / "flodl-tw"),
            ({"HOME": str(base / "c")}, base / "c" / ".local" / "state" / "flodl-tw"),
        )
        for directory, controller in [
            (directory, self.launch("--min-rank-start", "8", state_dir=None, interface=None, environ=environ))
            for environ, directory in rows
        ]:
            with self.subTest(directory=directory):
                port = controller.listening().port
                self.assertTrue((directory / f"{socket.gethostname()}-{port}" / "token").exists())

    def test_state_directory_is_not_created_without_a_token(self) -> None:
        controller = self.start("--min-rank-start", "8", state_dir="/proc/nowhere")
        self.assertEqual(controller.state()["phase"], "waiting")
        controller = self.start("--min-rank-start", "8")
        self.assertFalse((controller.directory / "state").exists())

    def test_user_without_a_home_can_start_unless_a_token_must_be_stored(self) -> None:
        temp_dir = tempfile.TemporaryDirectory(prefix="flodl-tw-")
        self.addCleanup(temp_dir.cleanup)
        Path(temp_dir.name).chmod(0o777)
        command = (*require_other_user(), *TWISTD)
        for home in ("", "/"):
            with self.subTest(home=home):
                options = {"state_dir": None, "directory": Path(temp_dir.name), "environ": {"HOME": home}}
                controller = Twistd("--min-rank-start", "8", command=command, **options)  # type: ignore[arg-type]
                self.addCleanup(controller.close)
                self.assertEqual(controller.listening().state()["phase"], "waiting")
                self.assertEqual(controller.stop(), -signal.SIGTERM)
                needs_token = Twistd("--min-rank-start", "8", interface=None, command=command, **options)  # type: ignore[arg-type]
                self.addCleanup(needs_token.close)
                self.assertEqual(needs_token.wait(), 2)
                self.assertRegex(needs_token.stderr, r"\Aflodl-controller: --state-dir.*--token-file\n\Z")

    def test_invalid_timeout_scale_warns_and_falls_back_to_1(self) -> None:
        controller = self.start("--join-timeout", "100", "--min-rank-start", "8", scale=0.01)
        controller.wait_for_log("#warn] FLODL_NET_TIMEOUT_SCALE '0.01'")
        controller.wait_for_log("open for 1 min 40 s")
