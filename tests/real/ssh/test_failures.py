"""Ranks, hosts and connections that fail while a job runs."""

import re
import signal
import time

from tests.real.ssh.cases import SshTestCase
from tests.support.full import full_only


class LostHostTests(SshTestCase):
    def assert_blames(self, launcher, host):
        """Check that the job fails, and that its last message names only this host."""
        self.assert_ends(launcher, 1)
        self.assertEqual(set(re.findall("alder|birch", launcher.stderr.rpartition("flodl-tw: ")[2])), {host})

    def test_pulled_cable_stops_both_sides_without_an_outage_timeout(self):
        # The output fills the pipes to sshd, which must not block the checkpoint.
        launcher = self.start_training("--outage-timeout=0", environ={"VERBOSE": "1"})
        self.lab.pull_cable("birch")
        self.assert_blames(launcher, "birch")
        self.assertEqual(self.list_hosts("saved"), ["alder", "birch"])

    @full_only
    def test_ctrl_c_stops_a_host_that_is_cut_off_without_an_outage_timeout(self):
        launcher = self.start_training("--outage-timeout=0")
        self.lab.pull_cable("birch")
        launcher.press_ctrl("C")
        self.assert_ends(launcher, 130)
        self.assertEqual(self.list_hosts("saved"), ["alder", "birch"])

    def test_host_that_reboots_is_started_again(self):
        launcher = self.start_training("--max-restarts=1")
        self.lab.power_off("birch")
        self.boot("birch")
        self.wait_for_start(launcher, 2, round=1)
        self.assert_completes(launcher, "alder", "birch")

    @full_only
    def test_host_is_retried_until_it_has_booted(self):
        launcher = self.start_training("--max-restarts=1", "--outage-timeout=25")
        self.lab.power_off("birch")
        self.wait_for_events(1, "saved")
        time.sleep(20)
        self.boot("birch")
        self.wait_for_start(launcher, 2, round=1)
        self.assert_completes(launcher, "alder", "birch")

    @full_only
    def test_host_that_stays_off_ends_the_job_at_the_join_timeout(self):
        launcher = self.start_training("--max-restarts=1", "--outage-timeout=25", "--rdzv-conf=join_timeout=20")
        self.lab.power_off("birch")
        self.assert_ends(launcher, 1)
        self.assertIn("birch", launcher.stderr)

    def test_killed_ssh_loses_its_host(self):
        launcher = self.start_training()
        self.lab.kill(self.find_ssh("birch"))
        status = launcher.wait()
        self.assertNotIn(status, (0, 255))
        self.assert_ends(launcher, status)
        self.assertIn("birch", launcher.stderr)
        self.assertEqual(self.list_hosts("saved"), ["alder", "birch"])

    def test_host_of_a_killed_ssh_rejoins_after_its_ranks_have_saved(self):
        launcher = self.start_training("--max-restarts=1", environ={"SAVE_SECS": "4"})
        self.lab.kill(self.find_ssh("birch"))
        self.wait_for_start(launcher, 4)
        self.assert_completes(launcher, "alder", "birch")
        order = re.findall(r'"name": "(start|saved)"', (self.work / "events").read_text())
        self.assertEqual(order, ["start", "start", "saved", "saved", "start", "start"])

    def test_killed_agent_leaves_no_ranks(self):
        launcher = self.start_training()
        rank = next(pid for pid, argv in self.lab.list_processes().items() if argv[1:] == ["-u", "rank.py"])
        self.lab.kill(int(self.lab.read_status(rank, "PPid")))
        self.assert_ends(launcher, 1)
        self.assertEqual(self.list_hosts("signal", signal="SIGTERM"), ["alder", "birch"])

    @full_only
    def test_host_of_a_frozen_agent_rejoins_after_its_ranks_have_saved(self):
        launcher = self.start_training("--max-restarts=1", environ={"SAVE_SECS": "4"})
        rank = next(pid for pid, argv in self.lab.list_processes().items() if argv[1:] == ["-u", "rank.py"])
        agent = int(self.lab.read_status(rank, "PPid"))
        self.lab.kill(agent, signal.SIGSTOP)
        self.wait_for_start(launcher, 4)
        self.lab.kill(agent, signal.SIGCONT)
        self.assert_completes(launcher, "alder", "birch")
        order = re.findall(r'"name": "(start|saved)"', (self.work / "events").read_text())
        self.assertEqual(order, ["start", "start", "saved", "saved", "start", "start"])

    def test_spare_replaces_a_lost_host(self):
        launcher = self.start_with_spare("--max-restarts=1")
        self.assertEqual(self.list_hosts("start"), ["alder", "birch"])
        # Keep birch from being started again.
        self.lab.trust("alder", "cedar")
        self.lab.kill(self.find_ssh("birch"))
        self.wait_for_start(launcher, 4)
        self.assert_completes(launcher, "alder", "cedar")

    def test_lost_spare_does_not_disturb_the_job(self):
        launcher = self.start_with_spare()
        self.lab.power_off("cedar")
        self.assert_completes(launcher, "alder", "birch")


class FailedRankTests(SshTestCase):
    def test_job_exits_with_the_failed_ranks_status_and_prints_the_cause_once(self):
        launcher = self.start_training()
        self.crash(1, 42)
        self.assert_ends(launcher, 42)
        self.assert_says_once(launcher, r"rank 1\b.*birch.*\b42\b")
        self.assertEqual(self.list_hosts("saved"), ["alder"])

    def test_status_255_of_a_rank_is_not_taken_for_a_lost_connection(self):
        launcher = self.start_training()
        self.crash(1, 255)
        self.assert_ends(launcher, 255)
        self.assertRegex(launcher.stderr, r"rank 1\b.*birch")
        self.assertNotRegex(launcher.stderr, r"\bssh\b")

    def test_restart_needs_no_new_login(self):
        launcher = self.start_training("--max-restarts=1")
        self.crash(0, 42)
        self.wait_for_start(launcher, 2, round=1)
        self.assert_completes(launcher, "alder", "birch")
        self.assertEqual(self.lab.format_logs().count("Accepted publickey"), 2)
