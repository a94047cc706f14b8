"""Network outages, which ssh must survive, and losses that look like one."""

import re
import signal
import time

from tests.real.ssh.cases import SshTestCase
from tests.support.full import full_only
from tests.support.network import wait_until

BOTH = ["alder", "birch"]
LONG_GRACE = "--stop-grace=600"
# The agent's Python runs this file at startup. It blocks while ./slow.HOST exists, as a slow file system would.
SLOW_START = """\
import os, socket, sys, time
name = f"slow.{socket.gethostname()}"
if "ssh_agent" in sys.orig_argv[-1] and os.path.exists(name):
    open(f"{name}.began", "w").close()
    while os.path.exists(name):
        time.sleep(0.1)
"""


class OutageTests(SshTestCase):
    def assert_survives_outage(self, launcher):
        self.lab.begin_outage("birch")
        time.sleep(45)
        self.lab.end_outage("birch")
        launcher.wait_for("birch is responding again")
        self.assert_completes(launcher, *BOTH)
        self.assertEqual((self.list_hosts("start"), self.lab.format_logs().count("Accepted publickey")), (BOTH, 2))
        self.assertEqual(len(re.findall("respond(ed|ing)|reachable (for|again)", launcher.stderr)), 2)

    def test_outage_outlasts_the_hosts_arp_entry(self):
        self.boot("birch")
        self.lab.begin_outage("birch")
        self.run_command("ip", "neighbour", "flush", "dev", "eth0", host="birch")
        self.run_command("curl", "--max-time", "1", "head:9000", host="birch")
        self.assertRegex(self.run_command("ip", "-4", "neighbour", host="birch")[1], "INCOMPLETE|FAILED")

    def test_job_survives_an_outage_of_45_s(self):
        self.assert_survives_outage(self.start_training("--max-restarts=1"))

    @full_only
    def test_host_that_returns_kills_its_paused_rank_before_it_joins(self):
        launcher = self.start_training("--nnodes=1:2", "--max-restarts=3")
        ranks = {pid for pid, argv in self.lab.list_processes().items() if argv[1:] == ["-u", "rank.py"]}
        self.lab.begin_outage("birch")
        launcher.wait_for("birch: it was unreachable; disconnecting", timeout=40)
        # Let one of the agent's retransmissions get lost, so that the next is over 15 s away.
        time.sleep(9)
        self.lab.end_outage("birch")
        wait_until(lambda: len(self.find_events("start", host="birch")) == 2, "birch's new rank")
        self.assertEqual(ranks & self.lab.list_processes().keys(), set())
        self.assert_completes(launcher, *BOTH)

    @full_only
    def test_host_that_never_pauses_lets_its_rank_save_before_it_joins(self):
        # Depending on TCP's back-off, each side gives up after 30 to 65 s. The save must outlast the difference.
        options = "--max-restarts=1", "--outage-timeout=25", "--stop-grace=60"
        launcher = self.start_training(*options, environ={"SAVE_SECS": "50"})
        ranks = {pid for pid, argv in self.lab.list_processes().items() if argv[1:] == ["-u", "rank.py"]}
        self.lab.begin_outage("birch")
        launcher.wait_for("birch: it was unreachable; disconnecting")
        self.lab.end_outage("birch")
        launcher.wait_for("waiting for its previous agent to stop the ranks")
        wait_until(lambda: len(self.find_events("start", host="birch")) == 2, "birch's new rank")
        self.assertEqual(ranks & self.lab.list_processes().keys(), set())
        self.assertEqual(self.list_hosts("saved"), BOTH)
        self.assert_completes(launcher, *BOTH)

    @full_only
    def test_next_world_waits_for_a_saving_rank_although_the_first_new_login_drops(self):
        options = "--max-restarts=1", "--outage-timeout=25", "--stop-grace=70"
        launcher = self.start_training(*options, environ={"SAVE_SECS": "60"})
        self.lab.begin_outage("birch")
        launcher.wait_for("birch: it was unreachable; disconnecting")
        self.lab.end_outage("birch")
        launcher.wait_for("waiting for its previous agent to stop the ranks")
        self.lab.kill(self.find_ssh("birch"))
        launcher.wait_for("the ranks on birch may still be running")
        wait_until(lambda: len(self.find_events("start")) == 4, "the next world", 240)
        order = re.findall(r'"name": "(start|saved)"', (self.work / "events").read_text())
        self.assertEqual(order, ["start", "start", "saved", "saved", "start", "start"])
        self.assert_completes(launcher, *BOTH)

    @full_only
    def test_host_is_not_lost_if_its_keepalive_process_is_killed(self):
        launcher = self.start_training()
        processes = self.lab.list_processes().items()
        pids = [pid for pid, argv in processes if "python" in argv[0] and "ssh.bootstrap" in argv[-1]]
        self.assertTrue(pids)
        for pid in pids:
            self.lab.kill(pid)
        time.sleep(55)
        self.assert_completes(launcher, *BOTH)

    @full_only
    def test_ranks_that_print_a_lot_continue_during_an_outage(self):
        launcher = self.start_training(environ={"VERBOSE": "1"})
        self.lab.begin_outage("birch")
        time.sleep(10)
        # By now, the rank is blocked in print().
        (self.work / "finish").touch()
        self.wait_for_events(2, "done")
        self.lab.end_outage("birch")
        self.assert_ends(launcher, 0)

    @full_only
    def test_spare_replaces_a_host_without_power_which_later_rejoins(self):
        launcher = self.start_with_spare("--max-restarts=2")
        self.lab.power_off("birch")
        launcher.wait_for("birch: it was unreachable; disconnecting", timeout=40)
        self.wait_for_start(launcher, 4)
        self.boot("birch")
        launcher.wait_for("birch: joined .* as a spare")
        self.assert_completes(launcher, "alder", "cedar")

    @full_only
    def test_host_that_reboots_while_the_job_waits_is_started_again(self):
        launcher = self.start_training("--max-restarts=1")
        self.lab.power_off("birch")
        time.sleep(30)
        self.boot("birch")
        self.wait_for_start(launcher, 2, round=1)
        self.assert_completes(launcher, *BOTH)

    @full_only
    def test_host_that_dies_before_it_joins_fails_the_start_but_a_slow_one_does_not(self):
        self.boot(*BOTH)
        (self.work / "sitecustomize.py").write_text(SLOW_START)
        for host in BOTH:
            (self.work / f"slow.{host}").touch()
        launcher = self.launch("rank.py", environ={"PYTHONPATH": str(self.work)})
        wait_until(lambda: len(list(self.work.glob("slow.*.began"))) == 2, "both agents")
        time.sleep(5)
        self.lab.power_off("birch")
        self.assertEqual(launcher.wait(60), 1)
        self.assertRegex(launcher.stderr, r"1 of 2 hosts could not start:\n.*birch: it was unreachable")
        (self.work / "slow.alder").unlink()
        self.assert_nothing_remains()


class RepeatedCommandTests(SshTestCase):
    def abandon_job(self):
        """Leave a rank on birch whose launcher has exited during an outage."""
        self.boot(*BOTH)
        (self.work / "hold").touch()
        first = self.launch("--max-restarts=1", LONG_GRACE, "rank.py", hosts="birch\n")
        self.wait_for_start(first, 1)
        self.lab.begin_outage("birch")
        first.press_ctrl("C")
        self.assertEqual(first.wait(30), 130)
        self.lab.end_outage("birch")

    def test_later_launches_wait_beyond_their_join_timeout(self):
        self.abandon_job()
        second = self.launch("rank.py")
        second.wait_for("birch: an earlier launch")
        second.press_ctrl("C")
        self.assertEqual(second.wait(), 130)
        third = self.launch("--nnodes=1:2", "--rdzv-conf=join_timeout=20,last_call_timeout=15", "rank.py")
        third.wait_for("birch: an earlier launch")
        time.sleep(22)
        (self.work / "hold").unlink()
        self.wait_for_start(third, 3)
        order = re.findall(r'"name": "(start|saved)"', (self.work / "events").read_text())
        self.assertEqual(order, ["start", "saved", "start", "start"])
        self.assert_completes(third, *BOTH)


class StopTests(SshTestCase):
    def assert_stop_does_not_wait(self, launcher):
        """Check that the launcher exits during birch's outage, and that birch saves and exits afterward."""
        self.assertEqual(launcher.wait(30), 130)
        self.assert_says_once(launcher, "birch: it is unreachable")
        self.lab.end_outage("birch")
        (self.work / "hold").unlink(missing_ok=True)
        self.assert_nothing_remains()
        self.assertEqual(self.list_hosts("saved"), BOTH)

    def test_ctrl_c_does_not_wait_for_an_outage_that_has_just_begun(self):
        launcher = self.start_training(LONG_GRACE)
        self.lab.begin_outage("birch")
        launcher.press_ctrl("C")
        self.assert_stop_does_not_wait(launcher)

    @full_only
    def test_ctrl_c_does_not_wait_for_an_unreachable_host(self):
        launcher = self.start_training(LONG_GRACE)
        self.lab.begin_outage("birch")
        launcher.wait_for("birch has not responded")
        launcher.press_ctrl("C")
        self.assert_stop_does_not_wait(launcher)

    @full_only
    def test_ctrl_c_does_not_wait_for_an_outage_that_begins_during_the_save(self):
        (self.work / "hold").touch()
        launcher = self.start_training(LONG_GRACE)
        launcher.press_ctrl("C")
        self.wait_for_events(2, "signal")
        self.lab.begin_outage("birch")
        (self.work / "hold").unlink()
        self.assert_stop_does_not_wait(launcher)

    @full_only
    def test_ranks_of_a_job_that_needs_all_its_hosts_save_if_the_launcher_is_unreachable(self):
        self.start_training("--max-restarts=1", "--outage-timeout=30")
        self.lab.begin_outage("birch")
        self.wait_for_events(1, "saved", host="birch")
        self.assertEqual(self.list_signals("birch"), ["SIGTERM"])

    @full_only
    def test_stop_waits_for_the_ranks_of_a_killed_or_frozen_agent(self):
        (self.work / "hold").touch()
        launcher = self.start_training(LONG_GRACE)
        launcher.press_ctrl("C")
        self.wait_for_events(2, "signal")
        ranks = [pid for pid, argv in self.lab.list_processes().items() if argv[1:] == ["-u", "rank.py"]]
        killed, frozen = (int(self.lab.read_status(rank, "PPid")) for rank in ranks)
        self.lab.kill(killed)
        self.lab.kill(frozen, signal.SIGSTOP)
        time.sleep(20)
        self.assertEqual(len({self.find_ssh(host) for host in BOTH}), 2)
        self.lab.kill(frozen, signal.SIGCONT)
        (self.work / "hold").unlink()
        self.assert_ends(launcher, 130)
