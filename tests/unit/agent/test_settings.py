"""Tests for parsing and validating agent settings."""

from __future__ import annotations

import os
import socket
import sys
from pathlib import Path
from typing import Any

from flodl_tw.agent.gpu.devices import Device
from flodl_tw.agent.gpu.visibility import GpuView
from flodl_tw.agent.settings import AgentSettings, find_program, is_flodl_program
from flodl_tw.config.reader import environment_name
from flodl_tw.core.tls import ClientTls
from flodl_tw.core.wire.messages import Hello
from tests.support.agent_settings import OTHER, TOKEN, SettingsTestCase
from tests.support.backports import chdir

SIG = bytes(range(32))
OPTION_TEXTS: tuple[tuple[str, str, str, Any, str, Any], ...] = (
    # the option, the field, a text and its value, another text and its value
    ("host", "host", "gpu-a", "gpu-a", "gpu-b", "gpu-b"),
    ("libtorch", "libtorch", "sm90", "sm90", "cpu", "cpu"),
    ("nccl-version", "nccl_version", "2.23.4", (2, 23, 4), "2.27", (2, 27, 0)),
    ("dataset-sig", "dataset_sig", SIG.hex(), SIG, "FF" * 32, b"\xff" * 32),
    ("run-id", "run_id", "night 7", "night 7", "night 8", "night 8"),
    ("model-sig", "model_sig", SIG.hex(), SIG, "00" * 32, bytes(32)),
    ("data-path", "data_path", "/data", "/data", "/other data", "/other data"),
    ("gpu-ram-share", "gpu_ram_share", "0.5", 0.5, "1e-7", 1e-7),
    ("stop-grace", "stop_grace", "0", 0.0, "12.5", 12.5),
    ("persist", "persist", "1", True, "yes", True),
    ("master-addr", "own_store", "rank0", True, "controller", False),
)
INVALID_VALUES: tuple[tuple[str, tuple[str, ...], str], ...] = (
    # Option, invalid values, and the part of the error that describes a valid one.
    ("host", ("gpu-\udcff",), "UTF-8"),
    ("libtorch", ("\udcff",), "UTF-8"),
    ("run-id", ("\ud800",), "UTF-8"),
    ("nccl-version", ("2", "2.x", "2.1.0.0"), "MAJOR.MINOR"),
    ("dataset-sig", ("ab",), "64 hex"),
    ("model-sig", ("zz" * 32, "a" * 500), "64 hex"),
    ("gpu-ram-share", ("0",), "above 0"),
    ("health-check-timeout", ("0", "0s"), "above 0"),
    ("gpu-ram-share", ("nan", "-0.5", "1e999", "½"), "0 to 1024"),
    ("stop-grace", ("inf", "86401", "30x"), "0 to 86400"),
)


class TestGpuView(SettingsTestCase):
    def program(self, content: bytes) -> list[str]:
        path = self.directory / "train"
        path.write_bytes(content)
        path.chmod(0o700)
        return [str(path)]

    def test_ranks_see_all_gpus_by_default(self) -> None:
        self.assertIs(self.settings().gpu_view, GpuView.ALL)

    def test_flodl_binary_gets_one_gpu_per_rank(self) -> None:
        padding = bytes(1 << 20)
        program = self.program(b"\x7fELF" + padding + b"FLODL_INTERNAL_CLUSTER_JSONFLODL_INTERNAL_LOCAL_RANK" + padding)
        settings, (line,) = self.parse(program=program)
        self.assertIs(settings.gpu_view, GpuView.OWN)
        self.assertIn("only its own GPU", line)

    def test_other_programs_are_not_detected_as_flodl(self) -> None:
        for content in (b"\x7fELF" + bytes(99), b"#!/bin/sh\n: $FLODL_INTERNAL_LOCAL_RANK\n", b"\x7fELF", b""):
            with self.subTest(content=content[:20]):
                settings, lines = self.parse(program=self.program(content))
                self.assertEqual((settings.gpu_view, lines), (GpuView.ALL, []))
        self.assertFalse(is_flodl_program(str(self.directory / "missing")))

    def test_virtual_local_rank_overrides_flodl_view(self) -> None:
        self.assertIs(self.settings(flodl=True).gpu_view, GpuView.OWN)
        for options, environ in (({"virtual-local-rank": True}, {}), ({}, {"FLODL_TW_VIRTUAL_LOCAL_RANK": "1"})):
            for flodl in (True, False):
                self.assertIs(self.settings(options, environ, flodl=flodl).gpu_view, GpuView.VIRTUAL)


class TestSources(SettingsTestCase):
    def test_option_overrides_environment(self) -> None:
        for option, field, text, value, other, other_value in OPTION_TEXTS:
            with self.subTest(option):
                variable = environment_name(option)
                values = True if option == "persist" else text
                self.assertEqual(getattr(self.settings({option: values}), field), value)
                self.assertEqual(getattr(self.settings({}, {variable: other}), field), other_value)
                self.assertEqual(getattr(self.settings({option: values}, {variable: other}), field), value)
                self.assertEqual(getattr(self.settings({option: None}, {variable: other}), field), other_value)

    def test_defaults(self) -> None:
        settings = self.settings({}, {"FLODL_HOST_NAME": "gpu-a"})
        self.assertEqual(
            settings,
            AgentSettings(("10.0.0.100", 29500), "gpu-a", (sys.executable,), has_default_grace=True),
        )
        self.assertEqual((settings.stop_grace, settings.scale, settings.persist), (30.0, 1.0, False))

    def test_empty_variable_is_ignored(self) -> None:
        unset = {"FLODL_HOST_NAME": "gpu-a"}
        names = ["log-dir", "token-file", *(option for option, *_ in OPTION_TEXTS)]
        for variable in (*map(environment_name, names), "FLODL_JOIN_TOKEN", "FLODL_NET_TIMEOUT_SCALE"):
            with self.subTest(variable):
                self.assertEqual(self.parse({}, {**unset, variable: ""}), self.parse({}, unset))

    def test_hostname_precedence(self) -> None:
        environ = {"FLODL_HOST_NAME": "gpu-b"}
        self.assertEqual(self.settings({"host": "gpu-a"}, environ).host, "gpu-a")
        self.assertEqual(self.settings({}, {**environ, "FLODL_TW_HOST": "gpu-c"}).host, "gpu-c")
        self.assertEqual(self.settings({}, environ).host, "gpu-b")
        self.assertEqual(self.settings({}, {"FLODL_HOST_NAME": ""}).host, socket.gethostname())

    def test_option_overrides_detected_nccl_version(self) -> None:
        self.assertEqual(self.settings({}, nccl=(2, 27, 3)).nccl_version, (2, 27, 3))
        self.assertEqual(self.settings({"nccl-version": "0.0"}, nccl=(2, 27, 3)).nccl_version, (0, 0, 0))

    def test_timeout_scale_does_not_affect_stop_grace(self) -> None:
        settings = self.settings({"stop-grace": "3"}, {"FLODL_NET_TIMEOUT_SCALE": "2.5"})
        self.assertEqual((settings.scale, settings.stop_grace), (2.5, 3.0))
        settings, warnings = self.parse({}, {"FLODL_NET_TIMEOUT_SCALE": "fast"})
        self.assertEqual(settings.scale, 1.0)
        (warning,) = warnings
        self.assert_contains(warning, "FLODL_NET_TIMEOUT_SCALE 'fast'", "0.1", "1.0")


class TestInvalidValues(SettingsTestCase):
    def test_error_includes_value_and_source(self) -> None:
        for option, texts, expected in INVALID_VALUES:
            variable = environment_name(option)
            for text in texts:
                value = repr(text if len(text) <= 100 else text[:100] + "…")
                self.assert_contains(self.refused({option: text}), f"--{option} {value}:", expected)
                self.assert_contains(self.refused({}, {variable: text}), f"{variable} {value}:", expected)

    def test_hostname_variable_is_validated(self) -> None:
        self.assertIn("FLODL_HOST_NAME '\\udcff': not valid UTF-8", self.refused({}, {"FLODL_HOST_NAME": "\udcff"}))

    def test_invalid_controller_address(self) -> None:
        self.assert_contains(self.refused({"controller": "gpu-a:0"}), "HOST[:PORT]: 'gpu-a:0'", "port '0'")

    def test_missing_or_unexecutable_program(self) -> None:
        plain = self.directory / "plain"
        plain.write_text("#!/bin/sh\n")
        plain.chmod(0o644)
        self.assert_contains(self.refused(program=[]), "PROGRAM:", "missing", "after --")
        for program, problem in (
            ("no-such-program", "not on PATH;"),
            ("", "not on PATH;"),
            ("/nonexistent/x", "no such file"),
            (str(plain), "not executable"),
            (str(self.directory), "cannot be executed"),
        ):
            error = self.refused(program=[program])
            self.assert_contains(error, f"PROGRAM '{program}'", problem, "executable")
            self.assertNotIn("-- python", error)

    def test_script_in_current_directory_gets_hint(self) -> None:
        (self.directory / "train.py").write_text("")
        with chdir(self.directory):
            self.assert_contains(self.refused(program=["train.py"]), "PROGRAM 'train.py'", "PATH", "./")

    def test_unexecutable_script_in_this_directory_gets_one_fix(self) -> None:
        (self.directory / "train.sh").touch()
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(self.directory)
        self.assertRegex(self.refused(program=["train.sh"]), "; run chmod [+]x ./train.sh and give it as ./train.sh$")

    def test_unexecutable_script_gets_python_hint(self) -> None:
        script = self.directory / "my train.py"
        script.write_text("")
        self.assert_contains(self.refused(program=[str(script)]), f"PROGRAM '{script}'", f"-- python '{script}'")

    def test_program_is_resolved_on_path(self) -> None:
        found = find_program(["sh", "-c", "exit $0", "--host", ""])
        self.assertTrue(os.path.isabs(found[0]))
        self.assertEqual(os.path.basename(found[0]), "sh")
        self.assertEqual(found[1:], ("-c", "exit $0", "--host", ""))

    def test_relative_program_keeps_symlink(self) -> None:
        link = self.directory / "python"
        link.symlink_to(sys.executable)
        self.assertEqual(find_program([os.path.relpath(link)]), (str(link),))

    def test_log_directory_is_created(self) -> None:
        path = self.directory / "a" / "b"
        self.assertEqual(self.settings({"log-dir": str(path)}).log_dir, path)
        self.assertTrue(path.is_dir())
        relative = os.path.relpath(path)
        self.assertEqual(self.settings({}, {"FLODL_TW_LOG_DIR": relative}).log_dir, Path(relative).absolute())

    def test_unusable_log_directory(self) -> None:
        file = self.directory / "file"
        file.write_text("")
        for path, reason in ((file, "File exists"), (file / "logs", "Not a directory")):
            with self.subTest(reason):
                self.assertIn(f"--log-dir '{path}': cannot create it ({reason})", self.refused({"log-dir": str(path)}))
        self.assertIn("--log-dir '': the path is empty", self.refused({"log-dir": ""}))


class TestToken(SettingsTestCase):
    def test_source_precedence(self) -> None:
        path = self.file(TOKEN)
        environ = {"FLODL_JOIN_TOKEN": OTHER}
        self.assertIsNone(self.settings().token)
        self.assertEqual(self.settings({}, environ).token, bytes.fromhex(OTHER))
        self.assertEqual(self.settings({"token-file": path}, environ).token, bytes.fromhex(TOKEN))
        self.assertEqual(self.settings({}, {**environ, "FLODL_TW_TOKEN_FILE": path}).token, bytes.fromhex(TOKEN))
        self.assertEqual(self.settings({"token-file": path}, environ, token=bytes(16)).token, bytes(16))

    def test_token_file_can_be_reread(self) -> None:
        path = self.file(TOKEN)
        read = self.settings({"token-file": path}, {"FLODL_JOIN_TOKEN": OTHER}).read_token
        assert read is not None
        Path(path).write_text(OTHER)
        self.assertEqual(read(), bytes.fromhex(OTHER))
        self.assertIsNone(self.settings({}, {"FLODL_JOIN_TOKEN": OTHER}).read_token)
        self.assertIsNone(self.settings({"token-file": path}, token=bytes(16)).read_token)

    def test_pipe_is_read_once(self) -> None:
        reads, writes = os.pipe()
        os.write(writes, TOKEN.encode())
        os.close(writes)
        settings = self.settings({"token-file": f"/dev/fd/{reads}"})
        os.close(reads)
        self.assertEqual((settings.token, settings.read_token), (bytes.fromhex(TOKEN), None))

    def test_whitespace_and_uppercase_are_accepted(self) -> None:
        for text in (TOKEN + "\n", TOKEN.upper() + "\r\n", f"  {TOKEN}\n\n"):
            with self.subTest(text):
                self.assertEqual(self.settings({"token-file": self.file(text)}).token, bytes.fromhex(TOKEN))
        self.assertEqual(self.settings({}, {"FLODL_JOIN_TOKEN": TOKEN + "\n"}).token, bytes.fromhex(TOKEN))

    def test_repr_omits_token(self) -> None:
        settings = self.settings({"token-file": self.file(TOKEN)})
        self.assertNotIn(TOKEN, repr(settings))
        self.assertNotIn(repr(settings.token), repr(settings))

    def test_invalid_or_exposed_file_is_refused_without_leak(self) -> None:
        for text, mode, problem in (
            (TOKEN[:31], 0o600, "32 hex.*31 characters.*flodl-tw token"),
            (TOKEN + "0", 0o600, "33 characters"),
            ("g" + TOKEN[1:], 0o600, "32 characters.*not.* hex"),
            ("", 0o600, " 0 characters"),
            (TOKEN, 0o644, "0644.*chmod 600 /"),
            (TOKEN, 0o640, "0640.*chmod 600 /"),
        ):
            with self.subTest(problem):
                path = self.file(text, mode)
                line = self.refused({"token-file": path})
                self.assertIn(f"--token-file {path}:", line)
                self.assertRegex(line, problem)
                self.assertNotIn(TOKEN[1:31], line)

    def test_unreadable_file_error_includes_source(self) -> None:
        path = str(self.directory / "none")
        line = self.refused({}, {"FLODL_TW_TOKEN_FILE": path})
        self.assert_contains(line, f"FLODL_TW_TOKEN_FILE {path}", "No such file")
        self.assertIn("(Is a directory)", self.refused({"token-file": str(self.directory)}))

    def test_token_passed_as_path_is_redacted(self) -> None:
        line = self.refused({"token-file": TOKEN})
        self.assertNotIn(TOKEN, line)
        self.assertIn("(not shown)", line)

    def test_invalid_variable_is_redacted(self) -> None:
        for text in (TOKEN[:30], TOKEN + "00", " "):
            with self.subTest(text):
                line = self.refused({}, {"FLODL_JOIN_TOKEN": text})
                self.assert_contains(line, "FLODL_JOIN_TOKEN (not shown)", f" {len(text.strip())} characters", "unset")
                self.assertNotIn(TOKEN[:30], line)


class TestTrust(SettingsTestCase):
    def test_pin_formats(self) -> None:
        for text in ("sha256:" + "ab" * 32, "AB" * 32):
            self.assertEqual(self.settings({"tls-pin": text}).trust, ClientTls(pins=(b"\xab" * 32,)))
        both = f"sha256:{'ab' * 32}, sha256:{'cd' * 32}"
        self.assertEqual(self.settings({"tls-pin": both}).trust, ClientTls(pins=(b"\xab" * 32, b"\xcd" * 32)))
        self.assertIsNone(self.settings({}).trust)

    def test_ca_with_client_certificate(self) -> None:
        values = {"tls-ca": "ca.pem", "tls-cert": "host.pem", "tls-key": "host.key"}
        self.assertEqual(self.settings(values).trust, ClientTls("ca.pem", (), "host.pem", "host.key"))

    def test_invalid_tls_options_are_refused(self) -> None:
        for values, pattern in (
            ({"tls-pin": "ab" * 32 + ","}, "64 hex"),
            ({"tls-pin": "ab"}, "--tls-pin 'ab'.*64 hex.*--pki"),
            ({"tls-ca": "a", "tls-pin": "ab" * 32}, "--tls-pin.*--tls-ca"),
            ({"tls-cert": "a"}, "--tls-cert 'a'.*--tls-key"),
            ({"tls-cert": "a", "tls-key": "b"}, "--tls-ca or --tls-pin"),
        ):
            with self.subTest(values):
                self.assertRegex(self.refused(values, {}), pattern)


class TestHello(SettingsTestCase):
    DEVICES = (Device(5, "5", "NVIDIA H100 (80GB, sm_90)"), Device(0, "GPU-ab", "NVIDIA GPU-ab"))

    def test_hello_includes_devices_and_options(self) -> None:
        values = {"host": "gpu-a", "nccl-version": "2.27.3", "dataset-sig": SIG.hex(), "run-id": "r"}
        settings = self.settings({**values, "model-sig": "ff" * 32})
        self.assertEqual(
            settings.hello(self.DEVICES, "sm90"),
            Hello(
                "gpu-a",
                b"\5\0",
                ("NVIDIA H100 (80GB, sm_90)", "NVIDIA GPU-ab"),
                "sm90",
                SIG,
                "r",
                (2, 27, 3),
                b"\xff" * 32,
            ),
        )

    def test_cpu_hello_with_libtorch_override(self) -> None:
        settings = self.settings({"host": "gpu-a", "libtorch": "precompiled/cu128"})
        hello = settings.hello((Device(0, "-1", ""), Device(1, "-1", "")), "cpu")
        self.assertEqual(hello, Hello("gpu-a", b"\0\1", (), "precompiled/cu128", bytes(32)))

    def test_endpoint_includes_port(self) -> None:
        self.assertEqual(self.settings({"controller": "::1"}).endpoint, "[::1]:29500")
        self.assertEqual(self.settings({"controller": "gpu-a:1"}).endpoint, "gpu-a:1")
