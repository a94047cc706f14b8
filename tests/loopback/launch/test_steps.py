"""The step file and progress bars, from a real rank to the commands that show them."""

import json
import os
import sys

from tests.loopback.agents import BASE, SH
from tests.loopback.process import LOOPBACK, until
from tests.support.failover import ENVIRON, FailoverTestCase
from tests.support.fake_ssh import SSH
from tests.support.ports import free_port

PROGRAM = r"""
import json, os, signal, sys, time
path = os.environ.get("FLODL_TW_STEP_FILE")
assert bool(path) == (os.environ["RANK"] == "0")
def write(step, start, saved):
    with open(path + ".new", "w") as file:
        json.dump({"step": step, "start_step": start, "total_steps": 100, "saved_step": saved}, file)
    os.replace(path + ".new", path)
def save(*_):
    # By then, the agent has closed its control connection.
    time.sleep(0.5)
    write(51, 20, 51)
    sys.exit(143)
if path and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
    write(33, 0, 20)
    os.kill(os.getpid(), signal.SIGKILL)
elif path:
    assert not os.path.exists(path)
    signal.signal(signal.SIGTERM, save)
    os.write(1, b"loss 4.5\n\r48/100\r49/100\r50/100")
    write(50, 20, 20)
time.sleep(600)
"""


class StepTests(FailoverTestCase):
    def setUp(self):
        self.home = self.create_temp_dir()
        (self.home / "train.py").write_text(PROGRAM)
        self.environ = {"HOME": str(self.home), "PATH": f"{self.home}:{BASE['PATH']}"}

    def ask(self, *argv):
        command = self.command(*argv, environ=self.environ)
        self.assertEqual(command.wait(), 0, command.err)
        return command.out.decode()

    def check_crash_and_abort(self, name, *words):
        options = ("--max-restarts=1", "--restart-backoff=0")
        job = self.command(name, *options, *words, "train.py", environ=self.environ, cwd=self.home)
        job.wait_for_output(b"50/100")
        selection = f"--job={json.loads(self.ask('jobs', '--json'))['jobs'][0]['job_id']}"
        expected = "  step 50 of 100 (50%); saved at step 20, "
        until(lambda: self.ask("status", selection).splitlines()[1].startswith(expected), "the step")
        self.assertNotRegex(self.ask("status", selection), "quorum|LIBTORCH|store")
        self.assertEqual(self.ask("logs", selection), "loss 4.5\n50/100\n")
        self.ask("abort", selection)
        job.wait()
        report = json.loads(self.ask("report", "--json"))
        self.assertEqual(report["repeated_steps"]["count"], 13)
        self.assertEqual([entry["steps"]["step"] for entry in report["rounds"]], [33, 51])
        self.assertEqual(report["steps"]["saved_step"], 51)

    def test_launch(self):
        self.check_crash_and_abort("launch", "--standalone", "--nproc-per-node=2")

    def test_run_with_warm_restarts(self):
        self.check_crash_and_abort("run", "-n2", "--warm-restart", "--preload=json", "--", sys.executable)

    def test_hostfile(self):
        (self.home / "ssh").write_text(SSH)
        os.chmod(self.home / "ssh", 0o700)
        (self.home / "hosts").write_text("a\nb\n")
        self.check_crash_and_abort("launch", "--hostfile=hosts")

    def test_invalid_file_gets_one_warning_and_fails_nothing(self):
        script = "echo hunter$((1 + 1)) > $FLODL_TW_STEP_FILE; [ $TORCHELASTIC_RESTART_COUNT = 2 ]"
        job = self.command("run", "-n1", "--max-restarts=2", "--restart-backoff=0", "--", *SH, script)
        self.assertEqual((job.wait(), len(job.lines("ignoring FLODL_TW_STEP_FILE"))), (0, 1), job.err)
        self.assertNotIn("hunter2", job.err)

    def test_next_controller_learns_the_step_without_another_write(self):
        port = free_port()
        options = ("--resume-timeout=10m", "--target-ranks=1")
        script = """echo '{"step": 7}' > $FLODL_TW_STEP_FILE; exec sleep 600"""
        controller = self.start_controller(self.home, port, *options).listening()
        self.join(port, "a", "--master-addr=rank0", program=(*SH, script), environ=ENVIRON)
        until(lambda: "step 7" in self.ask("status", f"{LOOPBACK}:{port}"), "the step")
        self.kill(controller)
        for path in self.home.glob("*/runs/*.report"):
            path.unlink()
        self.start_controller(self.home, port, *options).listening()
        until(lambda: "step 7" in self.ask("status", f"{LOOPBACK}:{port}"), "the step after the failover")
