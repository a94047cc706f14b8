"""What ``flodl-tw launch`` prints by default."""

from __future__ import annotations

import json
import signal
import subprocess
import sys

from tests.loopback.agents import BASE, COMMAND_TIMEOUT, QUOTED_PYTHON, SH, AgentTestCase, Command, script
from tests.support.ports import free_port

TIMESTAMP = r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d "


class ConsoleTestCase(AgentTestCase):
    def start_node(self, *argv: str, **environ: str) -> Command:
        return self.command("launch", "--max-restarts=2", *argv, environ={"LOGLEVEL": "", **environ})


class ConsoleTests(ConsoleTestCase):
    def test_healthy_job_prints_at_most_three_lines_on_each_node(self) -> None:
        options = ("--nnodes=3", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--nproc-per-node=4", "--tee=3")
        home = str(self.create_temp_dir())
        argv = (*options, "--hang-timeout=60", "--no-python", "true")
        nodes = [self.start_node(*argv, HOME=home, TMPDIR=home, RANK="7") for _ in range(3)]
        for node in nodes:
            self.assertEqual((node.wait(), len(node.lines("dashboard: http://"))), (0, 1))
            self.assertLessEqual(node.err.count("\n"), 3, node.err)
        self.assertEqual(sum("job ID: " in node.err for node in nodes), 1)
        self.assertEqual(len({node.lines("dashboard: ")[0].split()[-1] for node in nodes}), 1)

    def test_ctrl_c_blames_no_rank(self) -> None:
        program = "import sys, time; sys.tracebacklimit = 0; print('started', flush=True); time.sleep(600)"
        node = self.start_node("--no-python", sys.executable, "-c", program)
        node.wait_for_output(b"started")
        node.send_signal(signal.SIGINT)
        self.assertEqual(node.wait(), 130)
        self.assertIn("job interrupted after", node.err)
        self.assertNotRegex(node.err, "failed|rank 0")

    def test_only_own_lines_in_a_file_have_timestamps(self) -> None:
        argv = ("--no-python", *SH, "echo text >&2")
        node = self.start_node(*argv)
        self.assertEqual((node.wait(), node.lines("text")), (0, ["text"]))
        self.assertRegex(node.err, f"^{TIMESTAMP}flodl-tw: dashboard: ")
        argv = (script("flodl-tw"), "launch", *argv)
        # If the tests run under srun, a launcher in their session is refused for lack of Slurm's variables.
        options = {"env": BASE, "text": True, "timeout": COMMAND_TIMEOUT, "start_new_session": True}
        piped = subprocess.check_output(argv, stderr=subprocess.STDOUT, **options)
        self.assertRegex(piped, "^flodl-tw: dashboard: ")

    def test_own_line_does_not_continue_a_progress_bar(self) -> None:
        node = self.start_node("--max-restarts=0", "--no-python", *SH, r"printf '\r5 it/s' >&2; exit 3")
        self.assertEqual(node.wait(), 3)
        self.assertIn("\r5 it/s\n", node.err)

    def test_json_log_keeps_the_routine_lines(self) -> None:
        node = self.start_node("--log-format=json", "--no-python", "true")
        self.assertEqual(node.wait(), 0)
        records = [json.loads(line) for line in node.err.splitlines()]
        self.assertIn(("info", "rank 0 exited with code 0"), [(each["level"], each["text"]) for each in records])


class MissingScriptTests(ConsoleTestCase):
    def test_error_has_the_fix_and_pythons_exit_status(self) -> None:
        for argv, status, pattern in (
            (("trian.py",), 2, "'trian.py': there is no such file in /.*; check the path"),
            (("pkg.train",), 2, "use -m for a module"),
            (("true", "sft"), 2, "'true': it is a command, not a file; .* with -m"),
            (("-m", "missing.train"), 1, "module 'missing.train'.*PYTHONPATH"),
        ):
            for node in (self.start_node(*argv), self.command("run", "-n1", "--", sys.executable, *argv)):
                self.assertEqual((node.wait(), node.err.count("\n")), (status, 1), node.err)
                self.assertRegex(node.err, pattern)

    def test_command_beside_the_interpreter_is_recognized(self) -> None:
        directory = self.create_temp_dir()
        for name in ("python", "trl"):
            (directory / name).symlink_to(sys.executable)
        node = self.command("launch", "trl", "sft", environ={"PYTHON_EXEC": str(directory / "python")})
        self.assertEqual((node.wait(), len(node.lines("it is a command"))), (2, 1), node.err)

    def test_programs_that_only_the_rank_can_find_still_run(self) -> None:
        directory = self.create_temp_dir()
        (directory / "rank0.py").write_text("print('ran')")
        wrapper = directory / "python"
        wrapper.write_text(f'#!/bin/sh\ncd {directory} && exec {QUOTED_PYTHON} "$@"')
        wrapper.chmod(0o755)
        for node in (
            self.start_node(f"{directory}/rank${{local_rank}}.py"),
            self.start_node("rank0.py", PYTHON_EXEC=str(wrapper)),
        ):
            self.assertEqual((node.wait(), node.out), (0, b"ran\n"), node.err)
        argv = (script("flodl-tw"), "launch", "-m", "rank0")
        self.assertEqual(subprocess.check_output(argv, env=BASE, cwd=directory, timeout=COMMAND_TIMEOUT), b"ran\n")

    def test_waiting_node_logs_the_error_and_admits_the_corrected_node(self) -> None:
        options = ("--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{free_port()}")
        first = self.start_node(*options, "--no-python", "true")
        first.wait_for_log("dashboard: ")
        self.assertEqual(self.start_node(*options, "trian.py").wait(), 2)
        first.wait_for_log("'trian.py': there is no such file")
        self.assertEqual((self.start_node(*options, "--no-python", "true").wait(), first.wait()), (0, 0))
