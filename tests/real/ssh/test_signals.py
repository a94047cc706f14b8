"""Ways to stop a job. Ranks must get their chance to save, and none of the job's processes may remain."""

import signal
import time

from flodl_tw.cli.terminal import REPEAT_SECS
from tests.real.ssh.cases import SshTestCase
from tests.support.full import full_only
from tests.support.network import wait_until
from tests.support.wrapper_scripts import FORWARDING_SHELL

BOTH = ["alder", "birch"]


class SignalTests(SshTestCase):
    def assert_saved_after(self, *signals):
        self.assertEqual([self.list_signals(host) for host in BOTH], [list(signals)] * 2)
        self.assertEqual(self.list_hosts("saved"), BOTH)

    def test_ctrl_c_reaches_each_rank_once(self):
        (self.work / "hold").touch()
        launcher = self.start_training()
        launcher.press_ctrl("C")
        self.wait_for_events(2, "signal")
        (self.work / "hold").unlink()
        self.assert_ends(launcher, 130)
        self.assert_saved_after("SIGINT")
        self.assertEqual(launcher.stdout.count(b"has saved\n"), 2)

    def test_ctrl_c_causes_no_restart_and_reaches_a_slow_host_as_sigint(self):
        (self.work / "hold").touch()
        launcher = self.start_training("--max-restarts=3")
        ssh = self.find_ssh("birch")
        self.lab.kill(ssh, signal.SIGSTOP)
        launcher.press_ctrl("C")
        self.wait_for_events(2, "signal")
        self.lab.kill(ssh, signal.SIGCONT)
        # The late signal must have no effect, so there is nothing to wait for.
        time.sleep(1)
        (self.work / "hold").unlink()
        self.assert_ends(launcher, 130)
        self.assert_saved_after("SIGINT")
        self.assertEqual(self.list_hosts("start"), BOTH)

    def test_second_ctrl_c_terminates_and_third_kills(self):
        launcher = self.start_training("--stop-grace=600", environ={"SAVE_SECS": "600"})
        for count in (2, 4):
            launcher.press_ctrl("C")
            self.wait_for_events(count, "signal")
        launcher.press_ctrl("C")
        self.assert_ends(launcher, 130)
        self.assertEqual([self.list_signals(host) for host in BOTH], [["SIGINT", "SIGTERM"]] * 2)
        self.assertEqual(self.list_hosts("saved"), [])

    def test_sigterm_waits_for_a_slow_checkpoint(self):
        launcher = self.start_training("--stop-grace=60", environ={"SAVE_SECS": "15"})
        launcher.send_signal(signal.SIGTERM)
        launcher.wait()
        self.assert_saved_after("SIGTERM")
        self.assert_ends(launcher, 143)

    def assert_stop_counts_once(self, *wrapper):
        launcher = self.start_training("--stop-grace=60", environ={"SAVE_SECS": "3"}, wrapper=wrapper)
        self.lab.kill(-launcher.pid, signal.SIGTERM)
        self.assert_ends(launcher, 143)
        self.assert_saved_after("SIGTERM")

    def test_sigterm_counts_once_under_timeout(self):
        self.assert_stop_counts_once("timeout", "600")

    def test_sigterm_counts_once_under_a_shell_that_forwards_it_late(self):
        self.assert_stop_counts_once(*FORWARDING_SHELL)

    def test_repeated_sigterm_lets_the_ranks_save(self):
        launcher = self.start_training(environ={"SAVE_SECS": "6"})
        launcher.send_signal(signal.SIGTERM)
        self.wait_for_events(2, "signal")
        for _ in range(3):
            time.sleep(REPEAT_SECS)
            launcher.send_signal(signal.SIGTERM)
        self.assert_ends(launcher, 143)
        self.assert_saved_after("SIGTERM")

    def test_sigkill_lets_the_ranks_save(self):
        launcher = self.start_training(environ={"SAVE_SECS": "2"})
        launcher.send_signal(signal.SIGKILL)
        self.assert_ends(launcher, 137)
        self.assert_saved_after("SIGTERM")

    def test_sigkill_stops_ranks_behind_a_shared_connection(self):
        self.lab.configure_ssh("ControlMaster auto", "ControlPersist 2", "ControlPath /run/master-%h")
        launcher = self.start_training()
        launcher.send_signal(signal.SIGKILL)
        self.assert_ends(launcher, 137)
        self.assert_saved_after("SIGTERM")

    def test_job_does_not_wait_for_a_persistent_connection(self):
        self.lab.configure_ssh("ControlMaster auto", "ControlPersist 600", "ControlPath /run/master-%h")
        launcher = self.start_training()
        (self.work / "finish").touch()
        self.assertEqual(launcher.wait(), 0)
        # These connections belong to the user, who asked for them to stay.
        for host in BOTH:
            self.run_command("ssh", "-Oexit", host)
        self.assert_completes(launcher, *BOTH)

    def test_repeated_sighup_lets_the_ranks_save(self):
        launcher = self.start_training("--max-restarts=3", "--stop-grace=60", environ={"SAVE_SECS": "3"})
        launcher.send_signal(signal.SIGHUP)
        self.wait_for_events(2, "signal")
        launcher.send_signal(signal.SIGHUP)
        self.assert_ends(launcher, 129)
        self.assert_saved_after("SIGTERM")

    def test_sigusr1_is_forwarded_and_the_job_continues(self):
        launcher = self.start_training()
        launcher.send_signal(signal.SIGUSR1)
        self.wait_for_events(2, "signal")
        (self.work / "finish").touch()
        # The ranks finish too soon after the signal for their exit code to prove that.
        self.assert_ends(launcher, 138)
        self.assertEqual(self.list_hosts("done"), list(BOTH))
        self.assertEqual([self.list_signals(host) for host in BOTH], [["SIGUSR1"]] * 2)

    def assert_survives_suspension(self, secs):
        launcher = self.start_training()
        launcher.press_ctrl("Z")
        wait_until(lambda: self.lab.read_status(launcher.pid, "State") == "T", "the launcher to stop")
        time.sleep(secs)
        launcher.send_signal(signal.SIGCONT)
        self.assertEqual(self.run_command("flodl-tw", "status")[0], 0)
        self.assert_completes(launcher, *BOTH)
        self.assertEqual(self.find_events("signal"), [])

    def test_job_continues_after_ctrl_z(self):
        self.assert_survives_suspension(3)

    @full_only
    def test_job_continues_after_ctrl_z_that_outlasts_the_heartbeat_timeout(self):
        self.assert_survives_suspension(45)

    def start_connecting(self):
        """Return a launcher that has logged in to alder, while its connection to birch hangs."""
        self.boot("alder", "birch")
        self.lab.pull_cable("birch")
        self.lab.run("ip", "neighbour", "add", self.lab.addresses["birch"], "lladdr", "02:00:00:00:00:99", "dev", "br0")
        launcher = self.launch("rank.py")
        wait_until(lambda: "Accepted publickey" in self.lab.format_logs(), "a login")
        return launcher

    def test_ctrl_c_while_connecting(self):
        launcher = self.start_connecting()
        launcher.press_ctrl("C")
        self.assert_ends(launcher, 130)
        self.assertEqual(self.find_events("start"), [])

    def test_sigkill_while_connecting(self):
        launcher = self.start_connecting()
        launcher.send_signal(signal.SIGKILL)
        self.assert_ends(launcher, 137)
        self.assertEqual(self.find_events("start"), [])

    def test_ctrl_c_leaves_another_job_on_the_same_hosts_running(self):
        self.boot(*BOTH)
        first, second = (self.launch("rank.py", environ={"JOB": job}) for job in ("first", "second"))
        self.wait_for_start(first, 2, job="first")
        self.wait_for_start(second, 2, job="second")
        first.press_ctrl("C")
        self.assertEqual(first.wait(), 130)
        self.assert_completes(second, *BOTH)
        self.assertEqual([event["job"] for event in self.find_events("signal")], ["first"] * 2)
