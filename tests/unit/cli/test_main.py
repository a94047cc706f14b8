"""Tests for command-line parsing, usage errors and token redaction."""

from __future__ import annotations

import contextlib
import io
import os
import signal
import sys
import tempfile
import unittest
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest import mock

from twisted.python import log

from flodl_tw.cli import join, operator, rehearse, run, status
from flodl_tw.cli import main as cli
from flodl_tw.cli.main import build_parser
from flodl_tw.core.errors import TemporaryError

TOKEN = "00112233445566778899aabbccddeeff"
USAGE_ERRORS = (
    # A command line, and a pattern for its error.
    ("launch --max-retries 3 train.py", "did you mean --max-restarts"),
    ("join -- true", r"HOST\[:PORT\].*missing"),
    ("join --fdl-yml", "--fdl-yml.*flodl-tw join --help"),
    ("join --fdl-yml /nonexistent/fdl.yml -- true", "--fdl-yml /nonexistent/fdl.yml.*No such file"),
    ("run --fdl-yml x -- true", "unrecognized.*--fdl-yml x;"),
    ("token a b", "unrecognized.* b;.*flodl-tw token --help"),
    ("token --mode 644", "unrecognized.*--mode;"),
    ("join gpu-a --nprocs 1", "unrecognized.*--nprocs 1;"),
    ("join gpu-a --nproc", "--nproc.*flodl-tw join --help"),
    ("token -- -x", "token.*program"),
    ("status gpu-a -- true", "status.*program"),
    ("join gpu-a --persis", "unrecognized.*--persis;"),
    ("join gpu-a python x.py", "python x.py.*after --"),
    ("status gpu-a --reason x", "unrecognized.*--reason x;"),
    ("join gpu-a", "PROGRAM.*after --"),
    ("join gpu-a --", "PROGRAM.*after --"),
    ("join gpu-a -- no-such-program", "PROGRAM 'no-such-program'.*PATH"),
    ("join gpu-a --stop-grace x -- true", "--stop-grace 'x'.*0 to 86400"),
    ("join gpu-a --nproc 0 -- true", "--nproc '0'.*1 to 256"),
    ("join gpu-a:0 -- true", "HOST.*'gpu-a:0'.*1 to 65535"),
    ("start gpu-a:x", "HOST.*'gpu-a:x'.*1 to 65535"),
    ("rehearse gpu-a:x", "HOST.*'gpu-a:x'.*1 to 65535"),
    ("rehearse --hosts 4097", "--hosts '4097'.*1 to 4096"),
    ("rehearse --bad model", "--bad 'model'.*nccl, vendor, dataset, duplicate"),
    ("rehearse gpu-a --model-sig x", "unrecognized.*--model-sig x;"),
)


class CommandTestCase(unittest.TestCase):
    def setUp(self) -> None:
        kept = {name: text for name, text in os.environ.items() if not name.startswith("FLODL_")}
        patched = mock.patch.dict(os.environ, kept, clear=True)
        patched.start()
        self.addCleanup(patched.stop)
        # A command starts nvidia-smi before it has read all its options.
        self.enterContext(mock.patch("flodl_tw.agent.gpu.detection.find_tool", return_value=None))
        for number in (signal.SIGINT, signal.SIGPIPE, signal.SIGXFSZ):
            # Commands install signal handlers.
            self.addCleanup(signal.signal, number, signal.getsignal(number))

    def run_main(self, *argv: str) -> tuple[int, str]:
        err = io.StringIO()
        with contextlib.redirect_stderr(err):
            try:
                status = cli.main(argv)
            except SystemExit as end:
                status = int(str(end.code))
        return status, err.getvalue()

    def assert_usage_error(self, result: tuple[int, str], pattern: str) -> None:
        status, err = result
        self.assertEqual((status, err.count("\n")), (2, 1))
        self.assertRegex(err, f"^flodl-tw: .*{pattern}")
        self.assertNotIn(TOKEN[:16], err)

    def capture_call(self, command: str, *argv: str) -> tuple[Mapping[str, Any], list[str], Mapping[str, str]]:
        """Return the options, program and environment passed to the command."""
        calls: list[tuple[Mapping[str, Any], list[str], Mapping[str, str]]] = []

        def record(options: Mapping[str, Any], program: list[str], environ: Mapping[str, str], console=None) -> int:
            calls.append((options, program, environ))
            return 7

        module = {"join": join, "run": run, "rehearse": rehearse, "status": status, "wait": status}.get(
            command, operator
        )
        with mock.patch.object(module, command, record):
            self.assertEqual(self.run_main(command, *argv), (7, ""))
        return calls[0]


class TestSecrets(CommandTestCase):
    def test_token_argument_is_refused_and_redacted(self) -> None:
        for argv in (
            ("--token", TOKEN),
            ("join", "gpu-a", "--token", TOKEN, "--", "true"),
            ("join", "gpu-a", f"--token={TOKEN}", "--", "true"),
            ("join", "--nproc", "1", "--host", "a", "--persist", "--token", TOKEN, "gpu-a", "--", "true"),
            ("start", f"--token={TOKEN}"),
            ("abort", "gpu-a", "--reason", "x", "--token", TOKEN),
            ("status", "--token", TOKEN),
            ("rehearse", "--hosts", "2", "--token", TOKEN),
            ("run", "-n", "2", "--token", TOKEN, "--", "true"),
        ):
            with self.subTest(argv[0], argc=len(argv)):
                self.assert_usage_error(self.run_main(*argv), "--token .*--token-file.*FLODL_JOIN_TOKEN")

    def test_misplaced_token_is_redacted(self) -> None:
        for argv in (("join", "gpu-a", "--tokn", TOKEN, "--", "true"), ("start", "gpu-a", TOKEN), (TOKEN,)):
            with self.subTest(argv):
                status, err = self.run_main(*argv)
                self.assertEqual(status, 2)
                self.assertIn("(not shown)", err)
                self.assertNotIn(TOKEN[:16], err)

    def test_program_token_option_is_passed_through(self) -> None:
        _, program, _ = self.capture_call("join", "gpu-a", "--", "true", "--token", "x")
        self.assertEqual(program, ["true", "--token", "x"])

    def test_secrets_are_removed_from_environment(self) -> None:
        os.environ["FLODL_JOIN_TOKEN"] = TOKEN
        os.environ["FLODL_INTERNAL_AGENT_JSON"] = "7b7d"
        _, _, environ = self.capture_call("join", "gpu-a", "--", "true")
        self.assertEqual(environ["FLODL_JOIN_TOKEN"], TOKEN)
        self.assertNotIn("FLODL_JOIN_TOKEN", os.environ)
        self.assertNotIn("FLODL_INTERNAL_AGENT_JSON", os.environ)

    def test_invalid_token_variable_is_redacted(self) -> None:
        os.environ["FLODL_JOIN_TOKEN"] = TOKEN[:30]
        for argv in (("join", "gpu-a", "--", "true"), ("start",), ("abort",)):
            with self.subTest(argv):
                os.environ["FLODL_JOIN_TOKEN"] = TOKEN[:30]
                self.assert_usage_error(self.run_main(*argv), "FLODL_JOIN_TOKEN.*32.*30.*flodl-tw token")

    def test_token_file_error_omits_content(self) -> None:
        with tempfile.TemporaryDirectory(prefix="flodl-tw-") as directory:
            path = Path(directory, "token")
            path.write_text(TOKEN)
            path.chmod(0o644)
            status, err = self.run_main("start", "--token-file", str(path))
        self.assertEqual(status, 2)
        self.assertRegex(err, f"--token-file {path}.*0644")
        self.assertNotIn(TOKEN, err)


class TestUsageErrors(CommandTestCase):
    # Some commands change the whole process before they find the error.
    @mock.patch("flodl_tw.util.process.drop_stale_events", mock.Mock())
    @mock.patch.object(log, "callWithLogger", log.callWithLogger)
    def test_usage_error_is_one_line_with_status_2(self) -> None:
        for line, pattern in USAGE_ERRORS:
            with self.subTest(line):
                self.assert_usage_error(self.run_main(*line.split()), pattern)

    def test_bare_command_lists_the_commands(self):
        status, err = self.run_main()
        self.assertEqual(status, 2)
        self.assertRegex(err, r"(?s)\n +launch .*\n +status ")

    def test_follow_has_a_short_flag(self):
        for command in ("logs", "events"):
            self.assertTrue(build_parser().parse_args([command, "-f"]).follow)

    def test_unknown_command(self) -> None:
        status, err = self.run_main("jion", "gpu-a")
        self.assertEqual((status, err.count("\n")), (2, 1))
        self.assertIn("jion", err)

    def test_help_and_version_exit_0(self) -> None:
        for argv in (("--help",), ("--version",), ("join", "--help"), ("run", "--help"), ("abort", "--help")):
            with self.subTest(argv), contextlib.redirect_stdout(io.StringIO()) as out:
                self.assertEqual(self.run_main(*argv), (0, ""))
                self.assertTrue(out.getvalue())


class TestArgumentParsing(CommandTestCase):
    def test_arguments_after_separator_go_to_program(self) -> None:
        argv = ("python", "--host", "x", "--", "--persist", "-n", "4", "--help", "")
        options, program, _ = self.capture_call("join", "gpu-a", "--host", "gpu-b", "--", *argv)
        self.assertEqual(program, list(argv))
        self.assertEqual((options["host"], options["persist"], options["controller"]), ("gpu-b", None, "gpu-a"))

    def test_options_before_and_after_address(self) -> None:
        options, _, _ = self.capture_call(
            "join", "--nproc", "2", "gpu-a:1", "--stop-grace=3", "--persist", "--", "true"
        )
        self.assertEqual(
            [options[name] for name in ("nproc", "controller", "stop-grace", "persist", "devices")],
            ["2", "gpu-a:1", "3", True, None],
        )

    def test_list_option_is_repeatable_or_comma_separated(self) -> None:
        for argv in (("--tls-pin", "a", "--tls-pin=b"), ("--tls-pin", "a,b")):
            self.assertEqual(self.capture_call("status", *argv)[0]["tls-pin"], "a,b")
        self.assertIsNone(self.capture_call("status")[0]["tls-pin"])

    def test_run_accepts_short_nproc(self) -> None:
        for argv in (("-n", "4"), ("-n4",), ("--nproc", "4")):
            with self.subTest(argv):
                options, program, _ = self.capture_call("run", *argv, "--hosts", "2", "--", "true")
                self.assertEqual((options["nproc"], options["hosts"], program), ("4", "2", ["true"]))

    def test_rehearse_options(self) -> None:
        argv = ("--hosts", "32", "--gpus=8", "--bad", "nccl,vendor", "--secs", "5", "--token-file", "x")
        options, _, _ = self.capture_call("rehearse", "gpu-a:1", *argv)
        self.assertEqual(
            options,
            {
                "command": "rehearse",
                "address": "gpu-a:1",
                "hosts": "32",
                "gpus": "8",
                "bad": "nccl,vendor",
                "secs": "5",
                "token-file": "x",
            },
        )

    def test_address_is_optional(self) -> None:
        for command in ("status", "wait", "start", "abort", "rehearse"):
            with self.subTest(command):
                self.assertIsNone(self.capture_call(command)[0]["address"])
                self.assertEqual(self.capture_call(command, "gpu-a:1")[0]["address"], "gpu-a:1")


class TestAgentEntryPoint(CommandTestCase):
    def run_agent(self, *argv: str) -> tuple[int, str]:
        err = io.StringIO()
        with contextlib.redirect_stderr(err), mock.patch.object(sys, "argv", ["flodl-tw-agent", *argv]):
            return cli.agent_main(), err.getvalue()

    def test_missing_bootstrap_prints_hint(self) -> None:
        for environ in ({}, {"FLODL_INTERNAL_AGENT_JSON": "", "FLODL_INTERNAL_MODEL_SIG_PROBE": ""}):
            with self.subTest(environ), mock.patch.dict(os.environ, environ):
                self.assert_usage_error(self.run_agent("true"), "FLODL_INTERNAL_AGENT_JSON.*fdl join --bin")

    def test_temporary_error_exits_1(self) -> None:
        with mock.patch("flodl_tw.cli.join.join_from_launcher", side_effect=TemporaryError("nvidia-smi is late")):
            self.assertEqual(self.run_agent("true"), (1, "flodl-tw: nvidia-smi is late\n"))

    def test_invalid_bootstrap_is_redacted(self) -> None:
        os.environ["FLODL_INTERNAL_AGENT_JSON"] = TOKEN
        status, err = self.run_agent("true")
        self.assertEqual((status, err.count("\n")), (2, 1))
        self.assertNotIn(TOKEN, err)
        self.assertNotIn("FLODL_INTERNAL_AGENT_JSON", os.environ)

    def test_misspelled_variable_gets_a_warning(self) -> None:
        with mock.patch.dict(os.environ, FLODL_INTERNAL_AGENT_JSON="00", FLODL_TW_STOP_GRASE="1"):
            self.assertIn("Did you mean FLODL_TW_STOP_GRACE?", self.run_agent("true")[1])

    def test_signature_probe_execs_program(self) -> None:
        os.environ["FLODL_INTERNAL_MODEL_SIG_PROBE"] = "1"
        with mock.patch.object(os, "execve", side_effect=SystemExit(0)) as execve, self.assertRaises(SystemExit):
            self.run_agent("sh", "-c", "exit")
        ((path, argv, environ),) = (call.args for call in execve.call_args_list)
        self.assertEqual((os.path.basename(path), argv[1:]), ("sh", ("-c", "exit")))
        self.assertEqual(environ["FLODL_INTERNAL_MODEL_SIG_PROBE"], "1")
