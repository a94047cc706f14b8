"""Every line that a job prints by default, on every host."""

import re
import shlex
import signal
import sys

from tests.loopback.agents import QUOTED_PYTHON
from tests.support.launch_transcripts import CRASH, DETAILS, START, STOPPING, TranscriptTestCase
from tests.support.ports import free_port
from tests.support.transcripts import list_own_lines

IGNORED = "the controller's settings apply, not this host's"


class TranscriptTests(TranscriptTestCase):
    def test_hang(self):
        lines = self.read(self.start_node("--host a --nproc-per-node 2 --hang-timeout 2", "hang"), 1)
        headline = "the job hung: no progress for T (--hang-timeout)"
        cause = [
            f"{headline}; no collective was issued",
            "  ranks 0-1 are at   train.py:15 in <module>: time.sleep(600)",
        ]
        self.assertEqual(lines, [*START, f"stopping the job: {headline}", f"job failed after T. {DETAILS}", *cause])

    def test_ctrl_c(self):
        node = self.start_node("--host a", "sleep")
        node.wait_for_output(b"started")
        node.wait_for_log("job ID")
        node.send_signal(signal.SIGINT)
        ending = [f"job interrupted after T. {DETAILS}", "the launcher on a received SIGINT"]
        self.assertEqual(self.read(node, 130), [*START, "a: interrupted by SIGINT: stopping 1 process", *ending])

    def test_two_nodes_end_alike(self):
        options = f"--nnodes 2 --rdzv-endpoint 127.0.0.1:{free_port()} --max-restarts 0 --hang-timeout 600"
        first = self.start_node(f"{options} --host head", "crash")
        first.wait_for_log("waiting for")
        second = self.start_node(f"{options} --host a", "crash")
        ending = [STOPPING, f"job failed after T. {DETAILS}", *CRASH]
        waiting = "waiting for 1 of 2 nodes (up to 10 min)"
        self.assertEqual(self.read(first, 1), [*START, waiting, *ending])
        self.assertEqual(self.read(second, 1), [START[0], *ending])
        self.assertEqual(list_own_lines(first.err)[-4:], list_own_lines(second.err)[-4:])

    def test_node_with_another_restart_limit_is_told(self):
        options = f"--nnodes 2 --rdzv-endpoint 127.0.0.1:{free_port()}"
        self.start_node(f"{options} --host head --max-restarts 1", "none").wait_for_log("job ID")
        second = self.start_node(f"{options} --host a --max-restarts 2", "none")
        self.assertEqual(self.read(second, 0), [START[0], f"--max-restarts: {IGNORED}"])

    def test_node_of_a_separate_controller_is_told_that_its_settings_are_ignored(self):
        node = self.start_node(f"--rdzv-endpoint 127.0.0.1:{self.start().port} --hang-timeout 600", "sleep")
        node.wait_for_log(f"--hang-timeout: {IGNORED}")

    def test_python_before_the_script(self):
        for python in ("python", sys.executable):
            node = self.start_node(shlex.quote(python))
            self.assertEqual(node.wait(), 2)
            self.assertIn(f"script {python!r}: launch runs the script with Python itself; remove it", node.err)

    def test_script_may_be_named_python(self):
        self.script = self.script.rename(self.home / "python")
        self.assertEqual(self.read(self.start_node("", "none"), 0), START)

    def check_separate_controller(self, *options):
        token = self.home / "token"
        token.write_text("0123456789abcdef" * 2)
        token.chmod(0o600)
        sizes = ("--min-rank-start=2", "--target-ranks=2", "--spare-ranks=1", "--max-restarts=1")
        controller = self.start(*sizes, f"--token-file={token}", *options, port=free_port())
        hosts = []
        for name in ("head", "a", "spare"):
            argv = (f"127.0.0.1:{controller.port}", f"--host={name}", "--nproc=1", f"--token-file={token}")
            waiting = (
                f"until [ -e {self.home}/go ]; do sleep 0.05; done; exec {QUOTED_PYTHON} {self.script} crash crash"
            )
            store = ("--master-addr=rank0",) if options else ()
            hosts.append(self.command("join", *argv, *store, "--", "sh", "-c", waiting))
            hosts[-1].wait_for_log("joined")
        (self.home / "go").touch()
        for host in hosts:
            lines = self.read_joined(host)
            earlier = "round 0: rank 1 on a raised an exception (exit code 1), as below"
            self.assertEqual(lines[-5:], ["job failed after T and 1 restart", earlier, *CRASH])
            self.assertEqual(sum("RuntimeError: bad batch" in line for line in lines), 2, lines)

    def read_joined(self, host):
        self.assertEqual(host.wait(), 1, host.err)
        text = re.sub(r"/\S+/", "", "\n".join(list_own_lines(host.err)))
        return re.sub(r"after [\d.]+ s", "after T", text).splitlines()

    def test_hosts_and_spare_of_a_separate_controller_end_alike(self):
        self.check_separate_controller()

    def test_hosts_and_spare_end_alike_with_failover(self):
        self.check_separate_controller("--resume-timeout=60")
