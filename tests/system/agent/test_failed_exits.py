"""Jobs with a real process that has failed, but cannot exit. Each waits out the agent's limit of over 30 s."""

import os
import signal
import sys

from tests.loopback.agents import COMMAND_TIMEOUT, TOKEN, AgentTestCase
from tests.loopback.process import LOOPBACK, alive
from tests.support.failed_exits import STICK_AT_EXIT, needs_stuck_exit
from tests.support.fake_packages import PACKAGES
from tests.support.ports import free_port
from tests.support.warm_restarts import WarmTestCase

CREDENTIALS = {"FLODL_JOIN_TOKEN": TOKEN}
WARNING = "but is still exiting"
ENDING = "every remaining rank has failed"
TIMEOUTS = ("--hang-timeout=3", "--hang-startup-timeout=5")
# The argument says how the program ends. It succeeds after $FAILURES rounds, or one.
PROGRAM = f"""
import os, sys, time
sys.stderr = sys.stdout  # The tests take a traceback on stderr for an internal error.
{STICK_AT_EXIT}
{PACKAGES["torch/distributed/distributed_c10d.py"]}
if int(os.environ["TORCHELASTIC_RESTART_COUNT"]) >= int(os.environ.get("FAILURES", 1)):
    print("restarted")
    sys.exit()

sys.modules["torch.distributed.distributed_c10d"] = sys.modules[__name__]
init_process_group()
while Group.polls < 2:
    time.sleep(0.05)
print("training", flush=True)

if sys.argv[1] == "wait":
    Group._get_sequence_number_for_group = lambda self: Group.polls
    time.sleep(300)
stick_at_exit()
if sys.argv[1] == "raise":
    raise RuntimeError("the device has failed")
sys.exit(int(sys.argv[1]))
"""
PYTHON = (sys.executable, "-c", PROGRAM)


@needs_stuck_exit
class OneRankTests(AgentTestCase):
    def launch(self, *program):
        job = self.command("launch", "--stop-grace=1", "--no-python", *program)
        job.wait_for_output(b"training")
        return job

    def test_failed_process_is_named_and_its_job_keeps_running(self):
        # This job starts first, so its limit has passed when the others print their warnings.
        successful = self.launch(*PYTHON, "0")
        wrapper = self.launch("sh", "-c", '"$@" & sleep 300', "sh", *PYTHON, "1")
        raising = self.launch(*PYTHON, "raise")
        self.assertRegex(wrapper.wait_for_log(WARNING), r"process \d+ of rank 0 failed")
        self.assertRegex(raising.wait_for_log(WARNING), r"rank 0 \(PID \d+\) failed")

        for job, count in ((successful, 0), (wrapper, 1), (raising, 1)):
            self.assertIsNone(job.process.poll(), job.err)
            job.send_signal(signal.SIGTERM)
            job.wait()
            self.assertEqual(len(job.lines(WARNING)), count, job.err)


@needs_stuck_exit
class HangTimeoutTests(AgentTestCase):
    def launch(self, *argv, **environ):
        return self.command("launch", "--no-python", *argv, environ={"FLODL_TW_STOP_GRACE": "1", **environ})

    def test_round_ends_only_if_no_rank_of_the_world_is_alive(self):
        two_hosts = ("run", "--nproc=2", "--hosts=2", "--stop-grace=1", *TIMEOUTS, "--", *PYTHON, "raise")
        waiting = [
            self.command(*two_hosts),
            self.launch("--hang-timeout=3", "--hang-startup-timeout=0", *PYTHON, "raise"),
            self.launch(*TIMEOUTS, "sh", "-c", '"$@"; exit $?', "sh", *PYTHON, "raise"),
        ]
        # These jobs start first, so their limit has passed when the others end.
        for job in waiting:
            job.wait_for_output(b"RuntimeError")
        failing = self.launch(*TIMEOUTS, "--nproc-per-node=2", *PYTHON, "raise")
        exiting = self.launch(*TIMEOUTS, *PYTHON, "42")
        restarting = self.launch(*TIMEOUTS, "--max-restarts=1", *PYTHON, "raise")

        self.assertEqual((failing.wait(), exiting.wait(), restarting.wait()), (1, 42, 0))
        self.assertIn("RuntimeError: the device has failed", failing.err.partition("job failed")[2])
        self.assertIn(b"restarted", restarting.out)
        for job in (failing, exiting, restarting):
            self.assertEqual((len(job.lines(ENDING)), job.lines("saving")), (1, []), job.err)

        for job in waiting:
            self.assertEqual((job.process.poll(), job.lines(ENDING)), (None, []), job.err)
            job.send_signal(signal.SIGTERM)
            job.wait()

    def test_waiting_launcher_does_not_replace_a_host_that_fails_twice(self):
        # The second launcher keeps asking for a place while each restart waits for the sleep.
        job = ("--nnodes=1", f"--rdzv-endpoint={LOOPBACK}:{free_port()}", "--max-restarts=2", "--stop-grace=8")
        sleep = "if [ $TORCHELASTIC_RESTART_COUNT -lt $FAILURES ]; then (trap '' TERM; sleep 300) & fi"
        argv = (*job, *TIMEOUTS, "sh", "-c", f'{sleep}; exec "$@"', "sh", *PYTHON, "raise")
        first = self.launch(*argv, FAILURES="2", **CREDENTIALS)
        first.wait_for_output(b"training")
        second = self.launch(*argv, FAILURES="0", **CREDENTIALS)

        for node in (first, second):
            node.wait_for_output(b"restarted", 2 * COMMAND_TIMEOUT)
        self.assertEqual((first.wait(), second.wait()), (0, 0), first.err)
        self.assertEqual((len(first.lines(ENDING)), first.lines("saving")), (2, []), first.err)
        self.assertEqual(first.lines("quarantined"), [], first.err)


@needs_stuck_exit
class SpareTests(AgentTestCase):
    def start_controller(self):
        options = (
            f"--interface {LOOPBACK} --port 0 --port-file port --min-rank-start 2 --target-ranks 2 "
            "--spare-ranks 1 --max-restarts 1"
        )
        controller = self.command("controller", *options.split(), environ=CREDENTIALS)
        return int(self.wait_for_file(controller.directory / "port"))

    def test_spare_takes_over_once_the_named_host_is_excluded(self):
        port = self.start_controller()
        peer = self.join(port, "alder", program=(*PYTHON, "wait"), environ=CREDENTIALS)
        stuck = self.join(port, "birch", "--stop-grace=1", program=(*PYTHON, "raise"), environ=CREDENTIALS)
        stuck.wait_for_output(b"training")
        spare = self.join(port, "cedar", program=(*PYTHON, "wait"), environ=CREDENTIALS)
        stuck.wait_for_log(WARNING)

        exclusion = self.command("exclude", f"{LOOPBACK}:{port}", "birch", environ=CREDENTIALS)
        self.assertEqual(exclusion.wait(), 0, exclusion.err)
        self.assertEqual((peer.wait(), spare.wait()), (0, 0), peer.err)
        self.assertIn(b"restarted", spare.out)


@needs_stuck_exit
class WarmRankTests(WarmTestCase):
    def test_forked_rank_is_named_and_its_round_ends(self):
        handler = "signal.signal(signal.SIGALRM, lambda *_: stick_at_exit() or sys.exit(1))"
        self.write_script(before_dynamo=STICK_AT_EXIT + handler)
        self.start_run("--stop-grace=1", *TIMEOUTS)
        pid = self.restart_until_warm()[0]["pid"]
        self.kill_on_cleanup(pid)
        os.kill(pid, signal.SIGALRM)
        self.assertIn(f"rank 0 (PID {pid}) failed", self.agent.wait_for_log(WARNING))

        self.wait_for_round(self.round + 1)
        self.assertEqual(len(self.agent.lines(ENDING)), 1, self.agent.err)
        self.assertFalse(alive(pid))
