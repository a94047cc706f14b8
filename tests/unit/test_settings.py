"""Tests for controller settings from options, environment and cluster file."""

from __future__ import annotations

import os
import shlex
import socket
import sys
import tempfile
import unittest
from contextlib import redirect_stderr
from dataclasses import replace
from io import StringIO
from pathlib import Path
from typing import Any

from flodl_tw.config.controller_options import NAMES
from flodl_tw.core.errors import SettingError
from flodl_tw.core.membership.window_policy import StartMode
from flodl_tw.core.membership.world import RelaySettings, WorkerFields
from flodl_tw.core.run.settings import RoundSettings
from flodl_tw.core.store.wire import StoreLimits
from flodl_tw.core.tls import ServerTls
from flodl_tw.core.wire.messages import Accept, Reject
from flodl_tw.settings import ControllerSettings
from flodl_tw.storage.state_dir import default_state_dir
from flodl_tw.tap import Options
from flodl_tw.testing import ClockedController

TOKEN_HEX = "00112233445566778899aabbccddeeff"
WORKERS = """
  workers:
    - {host: gpu-a, ranks: [0, 1], local_devices: [0, 1], nccl_socket_ifname: eth0, path: /srv, arch: precompiled/cu128}
    - {host: gpu-b, ranks: [2], local_devices: all, nccl_socket_ifname: ib0, path: /opt, gpu_ram_share: 0.5}
  gpu_ram_share: 0.25
"""


class SettingsTestCase(unittest.TestCase):
    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.file = Path(temporary.name, "cluster.yml")

    def settings(
        self, *arguments: str, environ: dict[str, str] | None = None, join: str | None = None
    ) -> ControllerSettings:
        """Parse the arguments. ``join`` is the join block of a three-rank cluster file."""
        options = Options()
        if join is not None:
            self.file.write_text(
                f"cluster:\n  controller:\n    host: head\n    port: 1444\n    join: {{{join}}}{WORKERS}"
            )
            arguments = ("--cluster", str(self.file), *arguments)
        options.parseOptions(list(arguments))
        return ControllerSettings.from_options(options, {"XDG_STATE_HOME": "/nowhere", **(environ or {})})

    def refused(self, *arguments: str, **more: Any) -> str:
        with self.assertRaises(SettingError) as caught:
            self.settings(*arguments, **more)
        self.assertNotIn("\n", str(caught.exception))
        return str(caught.exception)


class OutageTimeoutTests(SettingsTestCase):
    MODES = (
        ("--on-loss", "continue"),
        ("--resume-timeout", "60", "--state-dir", "/nowhere"),
        ("--data", "tcp:a:1"),
        ("--coordinator", shlex.quote(sys.executable)),
    )
    """The options with which a controller keeps the limits of 0.7.0."""

    def read_secs(self, *arguments: str, **environ: str) -> tuple[int, int]:
        run = self.settings(*arguments, environ=environ).run
        return run.outage_secs, run.rounds.early_loss_secs

    def list_warnings(self, *arguments: str) -> list[str]:
        self.file.write_text(TOKEN_HEX)
        self.file.chmod(0o600)
        settings = self.settings("--token-file", str(self.file), *arguments)
        self.assertEqual(settings.run.outage_secs, 0)
        return [warning for warning in settings.warnings if "--outage-timeout" in warning]

    def test_default_is_five_minutes(self) -> None:
        self.assertEqual(self.read_secs(), (300, 25))

    def test_zero_and_durations_from_25_seconds_are_accepted(self) -> None:
        for text, secs in (("0", 0), ("25", 25), ("90s", 90), ("10m", 600), ("1h", 3600)):
            with self.subTest(text):
                self.assertEqual(self.read_secs("--outage-timeout", text), (secs, 25))

    def test_shorter_duration_is_refused_with_the_alternative(self) -> None:
        for text in ("1", "24", "10s"):
            with self.subTest(text):
                line = self.refused("--outage-timeout", text)
                self.assertRegex(line, f"^--outage-timeout '?{text}'?: .*0 or at least 25 s; raise it")

    def test_malformed_value_is_refused(self) -> None:
        for text in ("-1", "soon", "nan", "inf", "5x", "99999999999"):
            with self.subTest(text):
                self.assertIn("--outage-timeout", self.refused(f"--outage-timeout={text}"))

    def test_scale_multiplies_both_limits_but_not_the_minimum(self) -> None:
        for text, scale, expected in (
            ("5m", "2", (600, 50)),
            ("5m", "0.2", (60, 5)),
            ("25", "0.2", (5, 5)),
            ("25", "4", (100, 100)),
            ("0", "2", (0, 50)),
        ):
            with self.subTest(text=text, scale=scale):
                self.assertEqual(self.read_secs("--outage-timeout", text, FLODL_NET_TIMEOUT_SCALE=scale), expected)
        self.assertIn("25 s", self.refused("--outage-timeout", "20", environ={"FLODL_NET_TIMEOUT_SCALE": "2"}))

    def test_variable_sets_it_unless_the_option_does(self) -> None:
        def read(text: str, options: dict[str, str]) -> ControllerSettings:
            return ControllerSettings.from_options(options, {"FLODL_TW_OUTAGE_TIMEOUT": text}, variables=True)

        self.assertEqual(read("2m", {}).run.outage_secs, 120)
        self.assertEqual(read("2m", {"outage-timeout": "0"}).run.outage_secs, 0)
        self.assertRegex(read("2m", {"on-loss": "continue"}).warnings[-1], "^FLODL_TW_OUTAGE_TIMEOUT has no effect")
        with self.assertRaisesRegex(SettingError, "^FLODL_TW_OUTAGE_TIMEOUT '10'"):
            read("10", {})

    def test_option_warns_in_a_mode_that_ignores_it(self) -> None:
        for mode in self.MODES:
            with self.subTest(mode):
                (warning,) = self.list_warnings("--outage-timeout", "10m", *mode)
                self.assertIn("has no effect", warning)

    def test_default_and_zero_do_not_warn_in_such_a_mode(self) -> None:
        for mode in self.MODES:
            with self.subTest(mode):
                self.assertEqual(self.list_warnings(*mode) + self.list_warnings("--outage-timeout", "0", *mode), [])

    def test_option_that_applies_does_not_warn(self) -> None:
        self.assertEqual(self.settings("--outage-timeout", "10m").warnings, ())


class ProxyTests(SettingsTestCase):
    def test_lists_are_comma_separated(self) -> None:
        settings = self.settings(
            "--proxy-protocol-from", "10.0.0.7, fd00::/64", "--data", "tcp:a:1", "--send-proxy", "data"
        )
        self.assertEqual(list(map(str, settings.proxies)), ["10.0.0.7/32", "fd00::/64"])
        self.assertEqual(settings.introduced, {"data"})

    def test_trusting_all_addresses_warns(self) -> None:
        (warning,) = self.settings("--proxy-protocol-from", "10.0.0.7,::/0").warnings
        self.assertIn("--proxy-protocol-from 10.0.0.7,::/0: any client can spoof", warning)
        self.assertEqual(self.settings("--proxy-protocol-from", "10.0.0.7").warnings, ())

    def test_invalid_options_are_refused(self) -> None:
        for arguments, parts in (
            (("--proxy-protocol-from", "lb"), ("--proxy-protocol-from 'lb': ", "list your proxies")),
            (("--proxy-protocol-from", "10.0.0.7/24"), ("has host bits set",)),
            (("--send-proxy", "data"), ("--send-proxy 'data': expected forwarded channels (currently none)",)),
            (
                ("--control", "tcp:a:1", "--send-proxy", "data,control"),
                ("currently control",),
            ),
            (("--data", "tcp:127.0.0.1:29500"), ("own port", "tcp:HOST:PORT")),
            (("--control", "tcp:localhost:7", "--port", "7"), ("own port",)),
            (("--data", "tcp:a:1", "--interface", "a", "--port", "1"), ("own port",)),
            (("--max-forwards", "9"), ("--max-forwards '9': no channel is forwarded", "--data")),
            (("--log-forwards",), ("no channel is forwarded",)),
            (("--open-admission", "--loopback-needs-token"), ("conflicts with --open-admission",)),
        ):
            with self.subTest(arguments):
                line = self.refused(*arguments)
                for part in parts:
                    self.assertIn(part, line)


class TlsTests(SettingsTestCase):
    def test_paths_are_made_absolute(self) -> None:
        parsed = ("--tls-cert", "a.pem", "--tls-key", "/a.key", "--tls-client-ca", "ca.pem", "--tls-required")
        here = os.getcwd()
        expected = ServerTls(f"{here}/a.pem", "/a.key", f"{here}/ca.pem", required=True)
        self.assertEqual(self.settings(*parsed).tls, expected)
        self.assertIsNone(self.settings().tls)

    def test_readable_key_warns(self) -> None:
        for mode, expected in ((0o600, 0), (0o640, 1)):
            self.file.write_text("")
            self.file.chmod(mode)
            warnings = self.settings("--tls-cert", "a.pem", "--tls-key", str(self.file)).warnings
            self.assertEqual(len([line for line in warnings if "can read" in line]), expected)

    def test_certificate_and_key_are_required(self) -> None:
        for parsed in (("--tls-cert", "a"), ("--tls-key", "a"), ("--tls-client-ca", "a"), ("--tls-required",)):
            line = self.refused(*parsed)
            self.assertTrue(line.startswith(f"{parsed[0]}: TLS requires"), line)


class JoinEndpointTests(SettingsTestCase):
    def test_uses_cluster_host_or_listen_address(self) -> None:
        settings, name = self.settings(), socket.gethostname()
        for host, endpoint in (("::", f"{name}:7"), ("0.0.0.0", f"{name}:7"), ("fd00::1", "[fd00::1]:7")):
            with self.subTest(host):
                self.assertEqual(settings.join_endpoint(host, 7), endpoint)
                self.assertEqual(self.settings(join="").join_endpoint(host, 7), "head:7")


class OptionTests(SettingsTestCase):
    def test_defaults(self) -> None:
        parsed = self.settings()
        window = parsed.run.window
        self.assertEqual((parsed.port, parsed.interface, parsed.token, parsed.open_admission), (29500, "", None, False))
        self.assertEqual((window.min_rank_start, window.target_ranks, window.start_mode), (1, None, StartMode.AUTO))
        self.assertEqual((window.window_secs, window.cap_secs), (300, 600))
        self.assertEqual((parsed.native_rendezvous, dict(parsed.backends), parsed.run.one_salt), (True, {}, False))
        self.assertIsNone(parsed.run.launch.relay)

    def test_hard_cap_grows_with_join_timeout(self) -> None:
        self.assertEqual(self.settings("--join-timeout", "900").run.window.max_join_timeout, 900)

    def test_rendezvous_default_depends_on_backend(self) -> None:
        for arguments, native, backends in (
            ((), True, {}),
            (("--backend", "cpu"), False, {}),
            (("--backend", "cpu", "--rendezvous", "native"), True, {}),
            (("--rendezvous", "off"), False, {}),
            (("--rendezvous", "tcp:h:1"), False, {"rendezvous": ("tcp:h:1",)}),
            (("--data", "tcp:h:1,unix:/d"), True, {"data": ("tcp:h:1", "unix:/d")}),
        ):
            with self.subTest(arguments):
                parsed = self.settings(*arguments)
                self.assertEqual((parsed.native_rendezvous, dict(parsed.backends)), (native, backends))

    def test_forwarding_uses_single_salt(self) -> None:
        for arguments, one_salt in (
            ((), False),
            (("--rendezvous", "off"), False),
            (("--data", "tcp:h:1"), True),
            (("--control", "unix:/run/c"), True),
            (("--rendezvous", "tcp:h:1"), True),
        ):
            with self.subTest(arguments):
                self.assertIs(self.settings(*arguments).run.one_salt, one_salt)

    def test_control_backend_enables_relay(self) -> None:
        for arguments, relay in (
            (("--data", "tcp:h:1"), None),
            (("--control", "tcp:h:1"), RelaySettings(False, 1 << 30)),
            (("--control", "tcp:h:1", "--data", "tcp:h:2"), RelaySettings(True, 1 << 30)),
            (("--control", "tcp:h:1", "--frame-ceiling", "65536"), RelaySettings(False, 65536)),
        ):
            with self.subTest(arguments):
                self.assertEqual(self.settings(*arguments).run.launch.relay, relay)

    def test_invalid_backend_is_refused(self) -> None:
        for name, modes in (("data", ""), ("control", ""), ("rendezvous", "native, off, ")):
            for text in ("", "tcp:only-a-host", "nonsense:1", *(() if modes else ("off", "native"))):
                with self.subTest(name=name, text=text), self.assertRaises(SettingError) as caught:
                    self.settings(f"--{name}", text)
                self.assertRegex(
                    str(caught.exception),
                    rf"\A--{name} {text!r}: invalid backend \(.*\); use {modes}tcp:HOST:PORT or unix:PATH\Z",
                )

    def test_invalid_port_is_not_blamed_on_a_backend(self) -> None:
        for port in ("0", "x"):
            with self.subTest(port), self.assertRaisesRegex(SettingError, r"\A--port "):
                self.settings("--port", port, "--data", "tcp:h:1")

    def test_store_limits(self) -> None:
        for arguments, store in (
            ((), StoreLimits(total_bytes=256 << 20, total_keys=1_000_000)),
            (("--store", "native"), StoreLimits()),
            (("--store-max-bytes", "1048576", "--store-max-keys", "1"), StoreLimits(total_bytes=1 << 20, total_keys=1)),
            (("--store", "off"), None),
            (("--store", "off", "--store-max-keys", "5"), None),
        ):
            with self.subTest(arguments):
                self.assertEqual(self.settings(*arguments).run.store, store)

    def test_round_options_and_scaled_timeouts(self) -> None:
        self.assertEqual(self.settings().run.rounds, RoundSettings())
        arguments = "--max-restarts 3 --rejoin-timeout 60 --max-ranks 64 --grow-after 10 --spare-ranks 8"
        parsed = self.settings(*arguments.split(), environ={"FLODL_NET_TIMEOUT_SCALE": "2"})
        expected = RoundSettings(
            max_restarts=3, rejoin_secs=120, max_ranks=64, grow_secs=20, spare_ranks=8, able_secs=10, ready_secs=60
        )
        self.assertEqual(parsed.run.rounds, replace(expected, outage_secs=600, early_loss_secs=50))

    def test_error_includes_option_value_and_hint(self) -> None:
        for arguments, parts in (
            (("--frame-ceiling", "1", "--control", "tcp:h:1"), ("--frame-ceiling '1':", "4096", "an integer")),
            (("--store", "tcp:h:1"), ("--store 'tcp:h:1':", "native, off", "choices")),
            (("--store-max-bytes", "1048575"), ("--store-max-bytes '1048575':", "1048576", "1099511627776")),
            (("--store-max-bytes", "1099511627777"), ("--store-max-bytes '1099511627777':", "1099511627776")),
            (("--store-max-bytes", "1e9"), ("--store-max-bytes", "1e9")),
            (("--store-max-keys", "0"), ("--store-max-keys '0':", "from 1")),
            (("--store", "off", "--store-max-keys", "x"), ("--store-max-keys", "x")),
            (
                ("--max-restarts", "1", "--on-loss", "continue"),
                ("--max-restarts 1:", "--on-loss continue", "remove one"),
            ),
            (("--max-ranks", "8", "--on-loss", "continue"), ("--max-ranks 8:", "--on-loss continue", "remove one")),
            (("--spare-ranks", "8"), ("--spare-ranks 8:", "add --max-restarts")),
            (("--max-ranks", "3", "--target-ranks", "4"), ("--max-ranks 3:", "at least 4", "raise it")),
        ):
            with self.subTest(arguments):
                line = self.refused(*arguments)
                for part in parts:
                    self.assertIn(part, line)

    def test_token_argument_is_refused_and_redacted(self) -> None:
        for arguments in (("--token", TOKEN_HEX), (f"--token={TOKEN_HEX}",), ("-p", "1", "--token", TOKEN_HEX)):
            with self.subTest(arguments=arguments[0]):
                error = self.get_usage_error(*arguments)
                self.assertRegex(error, "^flodl-controller: --token .*--token-file.*FLODL_JOIN_TOKEN")
                self.assertNotIn(TOKEN_HEX, error)

    def get_usage_error(self, *argv: str) -> str:
        with redirect_stderr(StringIO()) as output, self.assertRaises(SystemExit) as caught:
            Options().parseOptions(argv)
        self.assertEqual(caught.exception.code, 2)
        return output.getvalue()

    def test_positional_argument_error_redacts_token(self) -> None:
        for argv, expected in ((["29500"], "'29500'"), (["--port", "1", TOKEN_HEX, "x"], "'(not shown)'")):
            line = f"flodl-controller: unexpected argument {expected}"
            self.assertIn(line, self.get_usage_error(*argv))

    def test_empty_variable_is_ignored(self) -> None:
        for name in ("FLODL_JOIN_TOKEN", "FLODL_NET_TIMEOUT_SCALE", "STATE_DIRECTORY"):
            with self.subTest(name):
                self.assertEqual(self.settings(environ={name: ""}), self.settings())
        home = Path.home() / ".local" / "state" / "flodl-tw"
        self.assertEqual(default_state_dir({"XDG_STATE_HOME": ""}), home)

    def test_option_variables_are_ignored(self) -> None:
        self.assertEqual(self.settings(environ={"FLODL_TW_PORT": "1", "FLODL_TW_TOKEN_FILE": "x"}), self.settings())


class ClusterTests(SettingsTestCase):
    def test_file_provides_defaults(self) -> None:
        parsed = self.settings(join="min_rank_start: 2, join_timeout: 30, max_join_timeout: 90, start: hybrid")
        window = parsed.run.window
        self.assertEqual(parsed.port, 1444)
        self.assertEqual((window.min_rank_start, window.target_ranks, window.start_mode), (2, 3, StartMode.HYBRID))
        self.assertEqual((window.join_timeout, window.max_join_timeout), (30, 90))

    def test_options_override_file(self) -> None:
        parsed = self.settings(
            *("--port", "29500", "--min-rank-start", "1", "--target-ranks", "2", "--join-timeout", "7"),
            *("--max-join-timeout", "8", "--start", "auto", "--interface", "127.0.0.2"),
            join="min_rank_start: 2, join_timeout: 30, max_join_timeout: 90, start: hybrid",
        )
        window = parsed.run.window
        self.assertEqual((parsed.port, parsed.interface), (29500, "127.0.0.2"))
        self.assertEqual((window.min_rank_start, window.target_ranks, window.start_mode), (1, 2, StartMode.AUTO))
        self.assertEqual((window.join_timeout, window.max_join_timeout), (7, 8))

    def test_manual_start_drops_file_target(self) -> None:
        self.assertIsNone(self.settings("--start", "manual", join="").run.window.target_ranks)
        self.assertIn("--target-ranks 3", self.refused("--start", "manual", "--target-ranks", "3", join=""))

    def test_default_target_follows_effective_start_mode(self) -> None:
        for arguments, join, target in (
            ((), "start: manual", None),
            (("--start", "auto"), "start: manual", 3),
            (("--start", "hybrid"), "start: manual", 3),
            (("--start", "auto"), "start: manual, discovery: true, min_rank_start: 1", None),
            (("--start", "manual"), "start: hybrid, target_ranks: 3", None),
        ):
            with self.subTest(arguments=arguments, join=join):
                self.assertEqual(self.settings(*arguments, join=join).run.window.target_ranks, target)

    def test_roster_fields_reach_launch_settings(self) -> None:
        launch = self.settings("--nccl-socket-ifname", "en0", join="").run.launch
        self.assertEqual(
            dict(launch.roster),
            {
                "gpu-a": WorkerFields("eth0", "/srv", "precompiled/cu128", None, 0.25),
                "gpu-b": WorkerFields("ib0", "/opt", None, None, 0.5),
            },
        )
        self.assertEqual(launch.walk_in, WorkerFields("en0", gpu_ram_share=0.25))

    def test_token_precedence(self) -> None:
        file = self.file.with_name("token")
        file.write_text("ff" * 16)
        file.chmod(0o600)
        join = f"token: {TOKEN_HEX}"
        variable = {"FLODL_JOIN_TOKEN": "ee" * 16}
        for arguments, environ, token, source in (
            ((), {}, bytes.fromhex(TOKEN_HEX), str(self.file)),
            ((), {"FLODL_JOIN_TOKEN": ""}, bytes.fromhex(TOKEN_HEX), str(self.file)),
            ((), variable, b"\xee" * 16, "FLODL_JOIN_TOKEN"),
            (("--token-file", str(file)), variable, b"\xff" * 16, str(file)),
        ):
            with self.subTest(source, environ=environ):
                parsed = self.settings(*arguments, join=join, environ=environ)
                self.assertEqual((parsed.token, parsed.token_source), (token, source))
        self.assertIsNone(self.settings(join="").token_source)

    def test_token_conflicts_with_open_admission(self) -> None:
        for arguments, join, environ in (
            (("--open-admission",), f"token: {TOKEN_HEX}", {}),
            ((), "open_admission: true", {"FLODL_JOIN_TOKEN": TOKEN_HEX}),
            (("--open-admission",), None, {"FLODL_JOIN_TOKEN": TOKEN_HEX}),
        ):
            with self.subTest(arguments=arguments, join=join):
                line = self.refused(*arguments, join=join, environ=environ)
                self.assertIn("--open-admission", line)
                self.assertIn("remove one", line)
                self.assertNotIn(TOKEN_HEX, line)

    def test_open_admission_from_file(self) -> None:
        self.assertTrue(self.settings(join="open_admission: true").open_admission)

    def test_readable_token_warns(self) -> None:
        for mode, count in ((0o644, 1), (0o600, 0)):
            with self.subTest(mode=mode):
                self.file.touch()
                self.file.chmod(mode)
                parsed = self.settings(join=f"token: {TOKEN_HEX}")
                self.assertEqual(len(parsed.warnings), count)
                self.assertNotIn(TOKEN_HEX, repr(parsed))
                self.assertNotIn(repr(parsed.token), repr(parsed))

    def test_tunnelled_workers_bind_loopback(self) -> None:
        join = "discovery: true, tunnel_only: true, min_rank_start: 1"
        self.assertEqual(self.settings(join=join).interface, "127.0.0.1")
        self.assertEqual(self.settings("--interface", "::1", join=join).interface, "::1")


class EmbeddedSettingsTests(unittest.TestCase):
    def test_defaults_match_command_line(self) -> None:
        command = Options()
        command.parseOptions([])
        self.assertEqual(ControllerSettings.from_options({}), ControllerSettings.from_options(command))
        self.assertEqual(set(command), set(NAMES))

    def test_accepts_numbers_and_booleans(self) -> None:
        settings = ControllerSettings.from_options({"min-rank-start": 2, "target-ranks": "4", "open-admission": True})
        self.assertEqual((settings.run.window.min_rank_start, settings.run.window.target_ranks), (2, 4))
        self.assertTrue(settings.open_admission)

    def test_conflicting_values_are_refused(self) -> None:
        with self.assertRaisesRegex(SettingError, "--target-ranks 1: the minimum is --min-rank-start, 2"):
            ControllerSettings.from_options({"min-rank-start": 2, "target-ranks": 1})

    def test_unknown_option_is_refused(self) -> None:
        with self.assertRaisesRegex(SettingError, "--min_rank_start: unknown option"):
            ControllerSettings.from_options({"min_rank_start": 2})


class ExtraCapacityTests(SettingsTestCase):
    def test_only_equal_command_line_values_refuse_a_larger_host(self):
        for arguments, join, expected in (
            (("--target-ranks=1",), None, Accept),
            ((), "min_rank_start: 2, target_ranks: 2", Accept),
            (("--target-ranks=2",), "min_rank_start: 2", Accept),
            ((), "", Accept),
            (("--min-rank-start=2", "--target-ranks=2"), None, Reject),
        ):
            with self.subTest(arguments=arguments, join=join):
                server = ClockedController(self.settings(*arguments, join=join).run)
                self.assertIsInstance(server.dial().join(devices=4), expected)
