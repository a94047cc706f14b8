"""Jobs with a real process that has failed, but cannot exit. Each waits out the agent's limit of over 30 s."""

import signal
import sys

from tests.loopback.agents import AgentTestCase
from tests.loopback.process import LOOPBACK
from tests.support.failed_exits import STICK_AT_EXIT, needs_stuck_exit
from tests.support.fake_packages import PACKAGES
from tests.support.releases import CURRENT, extract
from tests.support.warm_restarts import WarmTestCase

RELEASE_0_12 = "cb8a4ecb"
WARNING = "but is still exiting"
ERROR = "the device has failed"
# The tests take a traceback on stderr for an internal error.
HIDE_TRACEBACK = "sys.stderr = sys.stdout\n"
# The argument says how the program ends. Only the first round's exit sticks.
PROGRAM = f"""
import os, sys, time
{HIDE_TRACEBACK}
{STICK_AT_EXIT}
{PACKAGES["torch/distributed/distributed_c10d.py"]}
if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
    print("restarted")
    sys.exit(sys.argv[1] == "raise")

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
    raise RuntimeError("{ERROR}")
sys.exit(int(sys.argv[1]))
"""
PYTHON = (sys.executable, "-c", PROGRAM)


@needs_stuck_exit
class OneRankTests(AgentTestCase):
    def launch(self, *program, timeout=3):
        return self.command("launch", "--stop-grace=1", f"--hang-timeout={timeout}", "--no-python", *program)

    def test_only_a_ranks_own_failure_ends_a_job_and_only_with_a_timeout(self):
        # The jobs run together, and those that must end have the longer timeout.
        unlimited = self.launch(*PYTHON, "raise", timeout=0)
        successful = self.launch(*PYTHON, "0")
        wrapper = self.launch("sh", "-c", '"$@" & sleep 300', "sh", *PYTHON, "1")
        for job in (unlimited, successful, wrapper):
            job.wait_for_output(b"training")
        raising = self.launch(*PYTHON, "raise", timeout=6)
        exiting = self.launch(*PYTHON, "1", timeout=6)

        self.assertEqual((raising.wait(), exiting.wait()), (1, 1))
        self.assertIn(ERROR, raising.cause)
        self.assertIn("rank 0 is unresponsive", exiting.cause)
        for job in (unlimited, raising, exiting, wrapper):
            self.assertEqual(len(job.lines(WARNING)), 1, job.err)
        self.assertEqual(successful.lines(WARNING), [])

        for job in (unlimited, successful, wrapper):
            self.assertIsNone(job.process.poll(), job.err)
            job.send_signal(signal.SIGTERM)
            job.wait()


@needs_stuck_exit
class SpareTests(AgentTestCase):
    def start_controller(self, release):
        options = (
            f"--interface {LOOPBACK} --port 0 --port-file port --open-admission --min-rank-start 2 --target-ranks 2 "
            "--spare-ranks 1 --max-restarts 2 --restart-backoff 0 --hang-timeout 10"
        )
        environ = {"PYTHONPATH": str(extract(release))}
        controller = self.command("controller", *options.split(), environ=environ, fresh=True)
        return int(self.wait_for_file(controller.directory / "port"))

    def check_spare_takes_over(self, release):
        port = self.start_controller(release)
        peer = self.join(port, "alder", program=(*PYTHON, "wait"))
        stuck = self.join(port, "birch", "--stop-grace=1", program=(*PYTHON, "raise"))
        stuck.wait_for_output(b"training")
        spare = self.join(port, "cedar", program=(*PYTHON, "wait"))

        # SIGKILL ends this process, so its host is replaced only when it fails for the second time in a row.
        self.assertEqual((peer.wait(), spare.wait()), (0, 0), peer.err)
        self.assertIn(b"restarted", spare.out)
        self.assertRegex(peer.err, f"(?s)on birch raised an exception.*{ERROR}")
        self.assertEqual(len(stuck.lines(WARNING)), 1, stuck.err)

    def test_spare_takes_over(self):
        self.check_spare_takes_over(CURRENT)

    def test_spare_takes_over_under_a_controller_of_0_12_0(self):
        self.check_spare_takes_over(RELEASE_0_12)


@needs_stuck_exit
class WarmRankTests(WarmTestCase):
    def test_forked_rank_is_restarted(self):
        handler = f"def fail(*_):\n    stick_at_exit()\n    raise RuntimeError({ERROR!r})\n"
        self.write_script(
            before_dynamo=f"{HIDE_TRACEBACK}{STICK_AT_EXIT}{handler}signal.signal(signal.SIGALRM, fail)",
            awaits_probe=True,
        )
        self.start_run("--stop-grace=1", "--hang-timeout=5")
        self.restart_until_warm()
        self.restart(signal.SIGALRM)
        self.assertEqual(len(self.agent.lines(WARNING)), 1, self.agent.err)
        self.assertRegex(self.agent.err, f"(?s){WARNING}.*raised an exception.*{ERROR}")
