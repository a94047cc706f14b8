"""``--notify`` with real processes: who runs the command, what it gets, and where its secret does not go."""

import json
import os
import signal
import sysconfig

from tests.loopback.agents import BASE, SH, children_of
from tests.loopback.process import until
from tests.support.failover import ENVIRON, RANK, FailoverTestCase
from tests.support.fake_ssh import SSH
from tests.support.ports import free_port

SECRET = "T0hooksecret"
RECORD = '(echo "== $FLODL_TW_EVENT $FLODL_TW_JOB"; cat) >>"$HOME/notices"'
CRASH_ONCE = "[ $TORCHELASTIC_RESTART_COUNT$RANK != 00 ] || { echo shard is empty >&2; exit 3; }"
SLEEP = (*SH, "echo ready; exec sleep 600")
FAILING_SAVE = """
import signal, sys, time

def save(*_):
    raise OSError(28, "No space left on device")

sys.excepthook = lambda *_: None
signal.signal(signal.SIGTERM, save)
print("ready")
time.sleep(600)
"""


class NotifyTestCase(FailoverTestCase):
    def setUp(self):
        self.home = self.create_temp_dir()
        path = f"{self.home}:{sysconfig.get_path('scripts')}:{BASE['PATH']}"
        self.environ = {"HOME": str(self.home), "PATH": path, "FLODL_TW_NOTIFY": RECORD}

    def start_job(self, *argv, **variables):
        return self.command(*argv, environ=self.environ | variables, cwd=self.home)

    def read_notices(self):
        """Return the event, the job's ID if any, and the text of each notification."""
        path = self.home / "notices"
        notices = [each.partition("\n") for each in (path.read_text() if path.exists() else "").split("== ")[1:]]
        return [(*head.split(" "), text) for head, _, text in notices]

    def assert_events(self, *events):
        self.assertEqual([notice[0] for notice in self.read_notices()], list(events))

    def write_program(self, name, text):
        (self.home / name).write_text(text)
        (self.home / name).chmod(0o700)


class LaunchTests(NotifyTestCase):
    def test_only_the_controllers_launcher_notifies(self):
        options = ("--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--max-restarts=1", "--no-python")
        jobs = [self.start_job("launch", *options, *SH, CRASH_ONCE) for _ in range(2)]
        self.assertEqual([job.wait() for job in jobs], [0, 0])

        (line,) = [line for job in jobs for line in job.lines("job ID: ")]
        job_id = line.split()[-1]
        restart, end = self.read_notices()
        self.assertEqual((restart[:2], end[:2]), (("restart", job_id), ("end", job_id)))
        self.assertRegex(restart[2], rf"(?s)^flodl-tw: job ID: {job_id}\n.*shard is empty.*restart 1 of 1")
        self.assertIn("flodl-tw: job succeeded", end[2])

    def test_report_in_the_command_describes_that_job_although_a_later_one_exists(self):
        command = "flodl-tw run -n1 -- true 2>/dev/null; flodl-tw report --json >>reports 2>>warnings"
        script = f"{CRASH_ONCE}; until [ -s reports ]; do sleep 0.05; done"
        options = ("-n1", "--max-restarts=1", "--state-dir=state", f"--notify={command}")
        job = self.start_job("run", *options, "--", *SH, script)
        self.assertEqual(job.wait(), 0, job.err)

        job_id = job.wait_for_log("job ID: ").split()[-1]
        reports = list(map(json.loads, (self.home / "reports").read_text().splitlines()))
        self.assertEqual(
            [(each["job_id"], each["result"]) for each in reports], [(job_id, "running"), (job_id, "done")]
        )
        self.assertEqual((self.home / "warnings").read_text(), "")
        self.assert_events()

    def test_job_inside_a_rank_does_not_notify(self):
        job = self.start_job("launch", "--standalone", "--no-python", "flodl-tw", "run", "-n1", "--", "true")
        self.assertEqual(job.wait(), 0, job.err)
        self.assert_events("end")

    def test_job_whose_world_never_forms(self):
        options = ("--nnodes=2", f"--rdzv-endpoint=127.0.0.1:{free_port()}", "--rdzv-conf=join_timeout=1")
        self.assertEqual(self.start_job("launch", *options, "--no-python", "true").wait(), 1)
        ((event, _, text),) = self.read_notices()
        self.assertEqual(event, "end")
        self.assertIn("job failed", text)

    def test_signals(self):
        for count, number in enumerate((signal.SIGTERM, signal.SIGINT), 1):
            job = self.start_job("run", "-n1", "--max-restarts=1", "--", *SLEEP)
            job.wait_for_output(b"ready")
            job.send_signal(number)
            self.assertEqual(job.wait(), 128 + number)
            self.assert_events(*["end"] * count)
            self.assertIn(f"received {number.name}", self.read_notices()[-1][2])

    def test_end_names_a_failed_save(self):
        (self.home / "train.py").write_text(FAILING_SAVE)
        job = self.start_job("launch", "train.py")
        job.wait_for_output(b"ready")
        job.send_signal(signal.SIGTERM)
        job.wait()

        ((event, _, text),) = self.read_notices()
        self.assertEqual((event, text.count("a checkpoint may be incomplete")), ("end", 1), text)

    def test_command_has_its_own_session_and_repeated_ctrl_c_ends_it(self):
        job = self.start_job("run", "-n1", "--notify=trap '' TERM; sleep 600 & echo $$ $! >pids; wait", "--", *SLEEP)
        job.wait_for_output(b"ready")
        job.send_signal(signal.SIGINT)
        shell, child = map(int, self.wait_for_file(self.home / "pids").split())
        self.kill_on_cleanup(shell, child)
        self.assertEqual(os.getsid(child), shell)
        guardians = children_of(job.pid)

        def interrupt():
            job.send_signal(signal.SIGINT)
            try:
                return job.wait(1)
            except AssertionError:
                return None

        # A SIGINT soon after the first is taken for a wrapper's repeat.
        until(interrupt, "the exit")
        self.assertEqual(job.lines("--notify"), [])
        self.wait_for_exits((shell, child, *guardians))
        self.assertEqual(job.lines("left running"), [])

    def test_delivery_in_the_background_is_awaited(self):
        command = "{ while kill -0 $$; do sleep 0.05; done; sleep 0.2; touch delivered; } &"
        job = self.start_job("run", "-n1", f"--notify={command}", "--", "true")
        self.assertEqual((job.wait(), job.lines("--notify")), (0, []))
        self.assertTrue((self.home / "delivered").exists())

    def test_command_gets_no_token_and_no_socket(self):
        command = "env >environ; ls -l /proc/$$/fd >descriptors"
        job = self.start_job("launch", "--standalone", f"--notify={command}", "--no-python", "true", **ENVIRON)
        self.assertEqual(job.wait(), 0, job.err)
        names = {line.partition("=")[0] for line in (self.home / "environ").read_text().splitlines()}
        self.assertEqual({name for name in names if "FLODL" in name}, {"FLODL_TW_EVENT", "FLODL_TW_JOB"})
        self.assertNotIn("socket:", (self.home / "descriptors").read_text())

    def test_missing_command_gets_one_warning_and_its_secret_goes_nowhere(self):
        options = ("--standalone", "--max-restarts=1", "--log-dir=logs", "--no-python")
        notify = f"cat /proc/$$/cmdline >arguments; echo {SECRET}; {SECRET}"
        job = self.start_job("launch", "--notify", notify, f"--health_check=: {SECRET}", *options, *SH, CRASH_ONCE)
        self.assertEqual(job.wait(), 0, job.err)
        (warning,) = job.lines("--notify")
        self.assertIn("code 127", warning)

        texts = [job.err.encode(), job.out, *(path.read_bytes() for path in self.home.rglob("*") if path.is_file())]
        self.assertEqual([text for text in texts if SECRET.encode() in text], [])
        self.assertIn(
            "--notify '(not shown)' '--health_check=(not shown)'", next(self.home.rglob("report.txt")).read_text()
        )

    def test_hosts_over_ssh_do_not_get_the_command(self):
        self.write_program("ssh", SSH.replace("cd /\n", 'env >>"$HOME/sent"; cd /\n'))
        (self.home / "hosts").write_text("a\nb\n")
        job = self.start_job("launch", "--hostfile=hosts", "--no-python", "true")
        self.assertEqual(job.wait(), 0, job.err)
        self.assert_events("end")
        self.assertNotIn(b"FLODL_TW_NOTIFY", (self.home / "sent").read_bytes())


class ControllerTests(NotifyTestCase):
    def test_each_run_ends_once_and_an_idle_controller_stops_silently(self):
        controller = self.start("--target-ranks=1", "--after-run=rearm", environ=self.environ | {"FLODL_TW_JOB": "x"})
        token = [f"--token-file={path}" for path in controller.directory.rglob("token")]
        for count, program in enumerate(("true", "false"), 1):
            self.join(controller.port, "a", *token, program=(program,)).wait()
            until(lambda count=count: len(self.read_notices()) == count, "the notification")
        controller.stop()

        first, second = self.read_notices()
        self.assertEqual((first[:2], second[:2]), (("end", ""), ("end", "")))
        self.assertRegex(first[2], r"^flodl-tw: run ID: \w{16}\nflodl-tw: job succeeded")
        self.assertIn("job failed", second[2])

    def test_failover_is_no_end_and_the_successor_notifies_before_it_exits(self):
        port = free_port()
        options = ("--resume-timeout=10m", "--target-ranks=1", "--notify", RECORD.replace("$HOME", str(self.home)))
        controller = self.start_controller(self.home, port, *options).listening()
        rank = self.wait_for_rank(self.join(port, "a", "--master-addr=rank0", program=RANK, environ=ENVIRON))
        controller.stop()

        successor = self.start_controller(self.home, port, *options).listening()
        os.kill(rank, signal.SIGTERM)
        self.assertEqual(successor.wait(), 0)
        self.assert_events("end")
        self.assertNotIn("notices", successor.log + successor.stderr)


class BatchTests(NotifyTestCase):
    SRUN = """#!/bin/sh
echo "$@" >>arguments
while [ "${1#-}" != "$1" ]; do shift; done
export SLURM_STEP_ID=0 SLURM_STEP_NUM_NODES=1 SLURM_STEP_NUM_TASKS=1 SLURM_STEP_NODELIST=localhost SLURM_PROCID=0
export SLURM_LOCALID=0 SLURM_NODEID=0 SLURM_STEP_TASKS_PER_NODE=1 SLURM_TASK_PID=$$
for word; do
    shift
    case $word in --rdzv-endpoint=*) word=--rdzv-endpoint=127.0.0.1:$PORT ;; esac
    set -- "$@" "$word"
done
exec "$@"
"""

    def run_batch(self, preempted_at):
        self.write_program("srun", self.SRUN)
        self.write_program("squeue", f"#!/bin/sh\necho 'RUNNING|1|{preempted_at}|1-00:00:00|9:00:00|localhost'\n")
        self.write_program("scontrol", '#!/bin/sh\n[ "$1" != requeue ] || kill $PPID\n')
        slurm = {"SLURM_JOB_ID": "7", "SLURM_JOB_NUM_NODES": "1", "SLURMD_NODENAME": "localhost"}
        options = ("--notify", f"{RECORD} # {SECRET}", f"--health-check=touch checked # {SECRET}", "--nproc-per-node=1")
        job = self.start_job(
            "batch", *options, "--", *SH, CRASH_ONCE, FLODL_TW_NOTIFY="", PORT=str(free_port()), **slurm
        )
        job.wait()

        self.assertNotIn(SECRET, (self.home / "arguments").read_text())
        self.assertTrue((self.home / "checked").exists())
        job_id = job.wait_for_log("job ID: ").split()[-1]
        self.assertEqual({notice[1] for notice in self.read_notices()}, {job_id})

    def test_end(self):
        self.run_batch("N/A")
        self.assert_events("restart", "end")
        self.assertIn("job succeeded", self.read_notices()[-1][2])

    def test_requeue_is_a_restart(self):
        self.run_batch("2027-01-01T00:00:00")
        self.assert_events("restart", "restart")
        self.assertIn("requeueing job 7, because it was preempted", self.read_notices()[-1][2])
