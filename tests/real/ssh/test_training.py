"""Jobs that start on every host: their ranks, arguments, environment and output."""

import json
import os
import select
import signal

from tests.real.ssh.cases import SshTestCase
from tests.support.full import full_only
from tests.support.network import TIMEOUT_SECS
from tools.torch_env import NEWEST, python_with

AWKWARD = [
    *(b"a b", b"it's", b'{"k": "v"}', b"$HOME;`x`", b"", b"*", b"~", b"!1", b"back\\slash", b"two\nlines\r\n"),
    *("é".encode(), b"\xff", b"--", b"--hostfile", b"x" * 100_000),
]


def read_environ(event):
    return {name: bytes.fromhex(value) for name, value in event["environ"].items()}


class HostfileTests(SshTestCase):
    def test_gloo_job_restarts_after_a_crash_and_a_hang(self):
        python = python_with(NEWEST)
        self.assertIsNotNone(python, f"torch {NEWEST} is not installed; run `make torch-env`")
        self.boot("alder", "birch")
        launcher = self.launch(
            "--max-restarts=2", "--hang-timeout=5", "all_reduce.py", environ={"PYTHON_EXEC": str(python)}
        )
        launcher.wait(2 * TIMEOUT_SECS)
        self.assert_ends(launcher, 0)
        self.assertEqual([(self.work / f"sum.{rank}").read_text() for rank in (0, 1)], ["3 in round 2"] * 2)
        self.assert_says_once(launcher, "RuntimeError: simulated bad batch")
        self.assert_says_once(launcher, "rank 0 on alder hung")

    def test_file_order_and_slots_set_the_ranks(self):
        self.boot("alder", "birch", "cedar")
        hosts = "\ufeff# Saved on Windows.\r\ncedar\tslots=1  # first\r\n\r\n  alder\r\ntrainer@birch slots=3"
        launcher = self.launch("--nproc-per-node=2", "rank.py", hosts=hosts)
        self.assert_completes(launcher, "cedar", "alder", "alder", "birch", "birch", "birch")

    def test_entry_for_this_machine_starts_without_ssh(self):
        self.boot("alder")
        self.assert_completes(self.launch("rank.py", hosts="alder\nhead\n"), "alder", "head")

    def test_invalid_line_is_named_before_any_login(self):
        self.boot("alder")
        for line in ("birch slots=two", "alder slots=2", "-V"):
            with self.subTest(line):
                launcher = self.launch("rank.py", hosts="alder\n" + "\n" * 35 + line)
                self.assert_ends(launcher, 2)
                self.assertRegex(launcher.stderr, r"(line |:)37\b")
        self.assertNotIn("Accepted", self.lab.format_logs())

    def test_alias_port_and_user_come_from_ssh_config(self):
        self.lab.boot("alder", "Port=2222", "AllowUsers=fish-user")
        self.boot("birch")
        self.lab.configure_ssh("Host first", "HostName alder", "HostKeyAlias alder", "Port 2222", "User fish-user")
        self.assert_completes(self.launch("rank.py", hosts="first\nbirch\n"), "alder", "birch")


class TransferTests(SshTestCase):
    def test_arguments_and_environment_arrive_intact_under_every_login_shell(self):
        self.boot("alder", "birch", "cedar")
        values = {f"ODD_{index}": value for index, value in enumerate(AWKWARD)}
        launcher = self.launch(
            "rank.py",
            *map(os.fsdecode, AWKWARD),
            hosts="alder\ntcsh-user@birch\nfish-user@cedar\n",
            environ={name: os.fsdecode(value) for name, value in values.items()},
        )
        self.assert_completes(launcher, "alder", "birch", "cedar")
        for event in self.find_events("start"):
            self.assertEqual(list(map(bytes.fromhex, event["argv"])), AWKWARD)
            self.assertEqual({name: read_environ(event).get(name) for name in values}, values)
            self.assertEqual((event["directory"], event["stdin"]), (str(self.work), "/dev/null"))

    def test_variables_that_describe_this_machine_stay_here(self):
        names = ("USER", "LOGNAME", "SHELL", "HOSTNAME", "DISPLAY", "SSH_AUTH_SOCK", "SSH_TTY", "XDG_SESSION_ID")
        launcher = self.start_training(environ=dict.fromkeys((*names, "CUDA_VISIBLE_DEVICES", "KEPT"), "7"))
        self.assert_completes(launcher, "alder", "birch")
        for event in self.find_events("start"):
            environ = read_environ(event)
            self.assertEqual([name for name in (*names, "KEPT") if environ.get(name) == b"7"], ["KEPT"])
            self.assertNotEqual(environ.get("CUDA_VISIBLE_DEVICES"), b"7")
            self.assertNotIn("FLODL_JOIN_TOKEN", environ)

    def test_token_and_environment_are_in_no_command_line(self):
        # The remote command is gone from /proc once the shell has replaced itself.
        (self.lab.directory / ".bashrc").write_text('echo "$BASH_EXECUTION_STRING" >>~/commands\n')
        launcher = self.start_training(environ={"API_KEY": "sample-credential"})
        commands = (self.lab.directory / "commands").read_text()
        visible = commands + json.dumps(self.lab.list_processes())
        self.assertEqual(len(commands.splitlines()), 2)
        self.assertIn("rank.py", visible)
        self.assert_completes(launcher, "alder", "birch")
        self.assertNotRegex(visible + launcher.stderr, "sample-credential|[0-9a-f]{32}")

    def test_output_of_shell_startup_files_is_harmless(self):
        (self.lab.directory / ".bashrc").write_text("echo welcome; echo warning >&2; printf 'no newline \\377'\n")
        self.assert_completes(self.start_training(), "alder", "birch")

    def test_job_does_not_wait_for_a_background_process_of_a_startup_file(self):
        # sshd keeps the session open while this process has its stdout.
        (self.lab.directory / ".bashrc").write_text("sleep 600 &\n")
        launcher = self.start_training("--stop-grace=600")
        (self.work / "finish").touch()
        self.assertEqual(launcher.wait(), 0)
        self.assertEqual(self.list_hosts("done"), ["alder", "birch"])


class OperatorTests(SshTestCase):
    def test_status_dashboard_restart_and_report_find_the_job(self):
        launcher = self.start_training()
        self.assertRegex(self.run_command("flodl-tw", "status")[1], r"(?s)alder.*birch")
        url = launcher.wait_for(r"http://\S+")[0]
        self.assertIn("<html", self.run_command("curl", "-sSf", "-HAccept: text/html", url)[1])
        self.assertIn("rank 1 is training", self.run_command("flodl-tw", "logs", "--rank=1")[1])
        self.assertEqual(self.run_command("flodl-tw", "restart")[0], 0)
        self.wait_for_start(launcher, 4)
        self.assert_completes(launcher, "alder", "birch")
        status, report = self.run_command("flodl-tw", "report", "--json")
        self.assertEqual((status, len(json.loads(report)["rounds"])), (0, 2))
        self.assertEqual(len(list(self.lab.directory.glob(".local/state/flodl-tw/jobs/*/job.json"))), 1)

    def test_host_without_the_token_cannot_join_or_abort(self):
        launcher = self.start_training()
        address = "head:" + launcher.wait_for(r"http://\S+:(\d+)/")[1]
        stranger = {"host": "birch", "environ": {"HOME": "/run"}}
        self.assertEqual(self.run_command("flodl-tw", "status", address, **stranger)[0], 0)
        self.assertNotEqual(self.run_command("flodl-tw", "abort", address, **stranger)[0], 0)
        join = ("flodl-tw", "join", address, "--host=stranger", "--nproc=1", "--", "true")
        self.assertNotEqual(self.run_command(*join, **stranger)[0], 0)
        self.assert_completes(launcher, "alder", "birch")


class OutputTests(SshTestCase):
    def start_with_pipe(self, mebibytes):
        """Start two ranks that each print this much, and return the launcher and the read end of its stdout."""
        path = self.lab.directory / "pipe"
        os.mkfifo(path)
        pipe = os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0)
        self.addCleanup(pipe.close)
        return self.start_training(stdout=path, environ={"OUTPUT_MIB": str(mebibytes)}), pipe

    def assert_relays(self, mebibytes):
        launcher, pipe = self.start_with_pipe(mebibytes)
        (self.work / "finish").touch()
        # The controller must answer while nothing reads the launcher's stdout.
        self.assertEqual(self.run_command("flodl-tw", "status")[0], 0)
        count = peak_kib = 0
        while select.select([pipe], [], [], TIMEOUT_SECS)[0] and (data := pipe.read(1 << 20)):
            if count < mebibytes << 20:
                peak_kib = int(self.lab.read_status(launcher.pid, "VmHWM"))
            count += data.count(b"\xff")
        self.assertEqual(count, 2 * mebibytes * 1024 * 1023)
        self.assertLess(peak_kib, 150 * 1024)
        self.assert_completes(launcher, "alder", "birch")

    def test_slow_reader_gets_every_byte(self):
        self.assert_relays(48)

    @full_only
    def test_gigabyte_of_output_does_not_accumulate(self):
        self.assert_relays(512)

    def test_lines_name_their_host(self):
        launcher = self.start_training()
        self.assert_completes(launcher, "alder", "birch")
        self.assertRegex(launcher.stdout, rb"alder.*rank 0 is training\n")
        self.assertRegex(launcher.stdout, rb"birch.*rank 1 is training\n")

    def test_closed_stdout_does_not_interrupt_a_checkpoint(self):
        launcher, pipe = self.start_with_pipe(0)
        pipe.close()
        launcher.press_ctrl("C")
        self.assert_ends(launcher, 130)
        self.assertEqual(self.list_hosts("saved"), ["alder", "birch"])

    def test_sigterm_ends_a_job_whose_stdout_is_blocked(self):
        launcher, _ = self.start_with_pipe(48)
        launcher.send_signal(signal.SIGTERM)
        self.wait_for_events(2, "signal")
        self.assert_ends(launcher, 143)
