"""Fixed fault scenarios with real processes, checked by the same rules as the seeded jobs."""

import shutil
import signal
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

from tests.loopback.process import LOOPBACK, WAIT, alive, until
from tests.real.chaos.job import Job, wait_for
from tests.real.chaos.network import find_skip_reason
from tests.real.chaos.oracle import find_violations
from tests.real.chaos.plan import Behavior, Options, Outage

LONG_SECS = int(10 * WAIT)
"""A timeout that does not expire during a test."""


class ScenarioTestCase(unittest.TestCase):
    def create_job(self, behavior, address=LOOPBACK, **options):
        directory = tempfile.mkdtemp(prefix="chaos-")
        self.addCleanup(shutil.rmtree, directory, ignore_errors=True)
        job = Job(directory, Options(**options), behavior, address)
        self.addCleanup(job.close)
        return job

    def start_job(self, behavior, **options):
        job = self.create_job(behavior, **options)
        job.start()
        until(lambda: job.is_training, "the first world")
        return job

    def assert_finishes(self, job):
        wait_for(lambda: job.is_training or job.has_ended)
        job.finish()
        wait_for(lambda: job.has_ended)
        self.assertEqual(find_violations(job), [])


class SchedulerSignalTests(ScenarioTestCase):
    def terminate_agent_and_rank(self, job):
        """Send SIGTERM to both, and let the rank exit before the agent runs again."""
        node, ranks = job.nodes[0], job.find_ranks()
        node.process.send_signal(signal.SIGSTOP)
        until(lambda: ") T " in Path(f"/proc/{node.process.pid}/stat").read_text(), "the agent to be suspended")
        node.stop(signal.SIGTERM)
        job.signal_ranks(ranks, signal.SIGTERM)
        until(lambda: not alive(ranks[0].pid), "the rank to exit")
        node.process.send_signal(signal.SIGCONT)
        self.assertEqual(node.process.wait(WAIT), 143)

    def test_rank_that_saves_before_its_agent_reacts_has_not_finished(self):
        # The resumed agent may see its signal and the rank's exit in either order.
        for _ in range(3):
            job = self.start_job(Behavior("save"))
            self.terminate_agent_and_rank(job)
            self.assertEqual(job.controller.process.wait(WAIT), 1)

    def test_rank_that_dies_before_its_agent_reacts_counts_as_a_preemption(self):
        job = self.start_job(Behavior("die"), max_preemptions=5)
        self.terminate_agent_and_rank(job)
        job.start_node("replacement")
        self.assert_finishes(job)


class KilledAgentTests(ScenarioTestCase):
    def test_spare_waits_until_the_old_ranks_have_saved(self):
        job = self.start_job(Behavior("save", save_secs=3), late_hosts=(1,), max_restarts=1, stop_grace=LONG_SECS)
        job.nodes[0].stop(signal.SIGKILL)
        self.assert_finishes(job)
        self.assertEqual(len(job.read_records("saved")), 1)

    def test_ranks_that_exit_at_once_do_not_cost_the_grace_period(self):
        job = self.start_job(Behavior("die"), late_hosts=(1,), max_restarts=1, stop_grace=LONG_SECS)
        job.nodes[0].stop(signal.SIGKILL)
        self.assert_finishes(job)


class GrantedPeriodTests(ScenarioTestCase):
    def start_restart(self, behavior, own_grace, **body):
        """Restart a job that has a spare, and return it once the rank has its signal."""
        job = self.start_job(behavior, late_hosts=(1,), max_restarts=1, stop_grace=own_grace)
        self.assertTrue(job.post("/restart", **body))
        until(lambda: job.read_records("signaled"), "the stop signal")
        return job

    def test_guardian_and_spare_wait_for_the_granted_period(self):
        job = self.start_restart(Behavior("save", save_secs=4), 1, stop_grace=LONG_SECS)
        job.nodes[0].stop(signal.SIGKILL)
        self.assert_finishes(job)
        self.assertEqual(len(job.read_records("saved")), 1)

    def test_operator_ends_the_default_period(self):
        job = self.start_restart(Behavior("ignore"), None)
        self.assertTrue(job.post("/restart", stop_grace=0))
        until(lambda: len(job.list_worlds()) > 1, "the next world")
        self.assert_finishes(job)


class OutageTests(ScenarioTestCase):
    def start_outage(self, **options):
        """Cut off the second of two hosts, and return the job once that host's rank is paused."""
        if reason := find_skip_reason():
            self.skipTest(reason)
        # Ranks pause after 3 s, and a host that can be replaced is lost after 4 s.
        options |= {"timeout_scale": 0.15, "outage_timeout": LONG_SECS, "max_restarts": 1}
        # The scale makes this 22 s. In a short window, a job that can shrink would start without a slow host.
        options["first_window_secs"] = 150
        job = self.start_job(Behavior("ignore"), hosts=(1, 1), **options)
        node = job.nodes[1]
        job.cut_off(node.machine, Outage(None))
        status = Path(f"/proc/{job.find_ranks(node)[0].pid}/stat")
        until(lambda: ") T " in status.read_text(), "the rank to be paused")
        return job

    def test_paused_rank_continues_if_nothing_could_replace_its_host(self):
        job = self.start_outage()
        # Outlast the time after which the controller would give up early.
        time.sleep(1.5)
        job.reconnect()
        self.assert_finishes(job)
        self.assertEqual(len(job.list_worlds()), 1)

    def test_guardian_does_not_wake_a_paused_rank_beside_the_next_world(self):
        job = self.start_outage(can_shrink=True)
        until(lambda: len(job.list_worlds()) > 1, "a smaller world")
        job.nodes[1].stop(signal.SIGKILL)
        self.assert_finishes(job)


class SeparateControllerTests(ScenarioTestCase):
    def create_namespace(self, *command):
        """Return the PID of a process in a new network namespace, and a command prefix that enters it."""
        holder = subprocess.Popen([*command, "sh", "-c", "echo; cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.addCleanup(holder.communicate)
        if not holder.stdout.readline():
            self.skipTest("needs user namespaces")
        return holder.pid, ("nsenter", f"--target={holder.pid}", "--user", "--net", "--preserve-credentials")

    def create_machines(self):
        """Return command prefixes for two connected namespaces, at 10.26.0.1 and 10.26.0.2."""
        if not all(map(shutil.which, ("unshare", "nsenter", "ip"))):
            self.skipTest("needs unshare, nsenter and ip")
        _, first = self.create_namespace("unshare", "-rn")
        pid, second = self.create_namespace(*first, "unshare", "-n")
        if subprocess.run([*first, *f"ip link add v1 type veth peer name v2 netns {pid}".split()]).returncode:
            self.skipTest("needs veth devices")
        for number, prefix in enumerate((first, second), 1):
            setup = f"ip address add 10.26.0.{number}/24 dev v{number}; ip link set v{number} up; ip link set lo up"
            subprocess.run([*prefix, "sh", "-ec", setup], check=True)
        return first, second

    def test_node_zero_starts_no_second_controller(self):
        head, worker = self.create_machines()
        job = self.create_job(Behavior(), "10.26.0.1", command="launch", hosts=(1, 1), join_timeout=5)
        job.start_controller(head)
        for node_rank in (0, 1):
            job.start_node(f"host{node_rank}", node_rank=node_rank, wrapper=worker)
        until(lambda: job.is_training, "the first world")
        if "started the controller" in job.nodes[0].log:
            # An unused controller would fail the node only after its join timeout.
            time.sleep(job.options.join_timeout + 1)
        self.assert_finishes(job)

    def test_node_does_not_take_the_port_during_an_outage(self):
        job = self.start_job(Behavior(), command="launch", max_restarts=3, resume_timeout=LONG_SECS)
        job.controller.stop(signal.SIGTERM)
        job.controller.process.wait(WAIT)
        late = job.start_node("late")
        until(lambda: late.has_reply or "cannot connect" in late.log, "the late node's first connection attempt")
        job.start_controller()
        job.wait_for_replies()
        self.assert_finishes(job)
