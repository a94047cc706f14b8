"""Runs the commands that a controller prints, replacing only their placeholders."""

from __future__ import annotations

import json
import re
import shlex
import signal

from flodl_tw.config.token_file import create_token_file
from tests.loopback.agents import SH, AgentTestCase, Command
from tests.loopback.process import Twistd, body_of
from tests.support.certificates import issue_certificate, write_pair
from tests.support.ports import free_port

SIGNATURE = "0123456789abcdef" * 4
TLS = "--tls-cert CERT --tls-key KEY"
EVERYTHING = f"--token-file FILE --loopback-needs-token {TLS} --tls-client-ca CA --dataset-sig HEX --resume-timeout 600"
OPTIONS = (
    "--open-admission",
    "--token-file FILE",
    f"{TLS} --tls-required",
    f"{TLS} --tls-client-ca CA",
    "--dataset-sig HEX",
    "--model-sig HEX",
    "--token-file FILE --resume-timeout 600",
    "--token-file FILE --store off",
    "--store-admission agent",
    EVERYTHING,
)
PROGRAM = (*SH, 'test -n "$MASTER_ADDR" && echo started && exec sleep 600')


def find_command(name: str, text: str) -> str:
    return re.findall(rf"(?m)(?:: |<code>)(flodl-tw {name} .*?)(?: \(or|</code>|$)", text)[0]


class PrintedCommandTests(AgentTestCase):
    def setUp(self) -> None:
        super().setUp()
        folder = self.create_temp_dir()
        authority = issue_certificate(None, "authority")
        certificate, key = write_pair(folder, "host", issue_certificate(authority, "a"))
        self.values = {
            "FILE": str(folder / "Ann's token"),
            "CA": write_pair(folder, "ca", authority)[0],
            "CERT": certificate,
            "KEY": key,
            "HEX": SIGNATURE,
        }
        create_token_file(self.values["FILE"])

    def fill(self, line: str) -> list[str]:
        return [self.values.get(word, word) for word in shlex.split(line.replace("PROGRAM", shlex.join(PROGRAM)))]

    def start_daemon(self, options: str, **place) -> Twistd:
        controller = Twistd(*self.fill(options), daemonize=True, **(place or {"port": free_port()}))
        self.addCleanup(controller.close)
        self.assertEqual(controller.listening().wait(), 0)
        return controller

    def run_line(self, line: str) -> Command:
        # These variables stand in for a machine named "a" with one GPU.
        return self.command(*self.fill(line)[1:], environ={"FLODL_TW_NPROC": "1", "FLODL_HOST_NAME": "a"})

    def fetch(self, controller: Twistd, path: str) -> str:
        target = f"{path}?view={controller.read_view_key()}"
        return body_of(controller.http(f"GET {target} HTTP/1.0\r\nAccept: text/html\r\n\r\n".encode())).decode()

    def fetch_join_command(self, controller: Twistd) -> str:
        return json.loads(self.fetch(controller, "/run.json"))["join_commands"][0]

    def test_join_and_start_commands_start_training(self) -> None:
        for options in OPTIONS:
            with self.subTest(options=options):
                controller = self.start_daemon(f"--start manual {options}")
                join = find_command("join", controller.stderr)
                start = find_command("start", controller.stderr)
                controller.wait_for_log(join)
                controller.wait_for_log(start)
                shown = self.fetch_join_command(controller)
                self.assertEqual(self.fill(shown), self.fill(join))
                self.assertNotIn(SIGNATURE, shown)
                self.assertNotIn("s token", shown)
                agent = self.run_line(join)
                controller.wait_for_state(phase="staging")
                self.assertEqual(self.run_line(start).wait(), 0)
                agent.wait_for_output(b"started")
                run = json.loads(self.fetch(controller, "/run.json"))
                self.assertEqual(run["members"][0]["tls"], TLS in options)
                if "--resume-timeout" in options:
                    self.assertTrue(run["failover"]["resumable"])

    def test_refusal_names_the_missing_option(self) -> None:
        controller = self.start_daemon(EVERYTHING)
        join = self.fetch_join_command(controller)
        for omitted in ("--token-file FILE", TLS, "--dataset-sig HEX"):
            with self.subTest(omitted=omitted):
                agent = self.run_line(join.replace(omitted, ""))
                self.assertNotEqual(agent.wait(), 0)
                self.assertIn(omitted.split()[0], agent.err)

    def test_abort_command_ends_the_resumed_run(self) -> None:
        place = {"port": free_port(), "directory": self.create_temp_dir()}
        options = f"--target-ranks 1 {EVERYTHING}"
        first = self.start_daemon(options, **place)
        agent = self.run_line(find_command("join", first.stderr))
        agent.wait_for_output(b"started")
        run_id = json.loads(self.fetch(first, "/run.json"))["run_id"]
        first.send_signal(signal.SIGTERM)
        first.wait_for_server_exit()
        second = self.start_daemon(options, **place)
        self.assertIn(f"resuming run {run_id}", second.stderr)
        self.assertNotRegex(second.stderr, "join with|--max-join-timeout")
        self.assertEqual(self.run_line(find_command("abort", second.stderr)).wait(), 0)
        second.wait_for_server_exit()

    def test_wait_for_the_ranks_of_an_aborted_run_is_announced(self) -> None:
        place = {"port": free_port(), "directory": self.create_temp_dir()}
        options = "--target-ranks 1 --resume-timeout 600 --after-run hold"
        first = self.start_daemon(options, **place)
        self.assertNotIn("no world forms", first.stderr)
        agent = self.run_line(find_command("join", first.stderr))
        agent.wait_for_output(b"started")
        first.send_signal(signal.SIGTERM)
        first.wait_for_server_exit()
        agent.process.kill()
        second = self.start_daemon(options, **place)
        self.assertEqual(self.run_line(find_command("abort", second.stderr)).wait(), 0)
        second.send_signal(signal.SIGTERM)
        second.wait_for_server_exit()
        self.assertIn("no world forms", self.start_daemon(options, **place).stderr)

    def test_startup_lines_and_log_say_what_follows_the_run(self) -> None:
        for mode, origin, ending in (
            ("exit", "startup", "exits when the run ends, or after 10 min"),
            ("hold", "startup", "stays up after the run"),
            ("rearm", "the first host joins", "10 min after its first host joins"),
        ):
            with self.subTest(mode=mode):
                controller = self.start_daemon(f"--after-run {mode} --rank-multiple 2")
                for text in (f"5 min after {origin}, once it has at least 2 ranks", ending):
                    self.assertIn(text, controller.stderr)
                    controller.wait_for_log(text)
