"""``train.sbatch`` with stand-ins for a Slurm whose commands sometimes fail."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

from tests.support.repository import DEPLOY

# Each stand-in is a function, so the real commands are never called. The template's watchers end at their first sleep.
STAND_INS = """
answer() {
    echo "$*" >>calls
    [[ $* != *$FAILING* ]] || (($(grep -c -e "$FAILING" calls) > FAILURES))
}
srun() {
    [[ $* == *watchdog* ]] && return
    echo "$*" >arguments
    if [[ $EVENT == *time-limit ]]; then
        until [[ -e trapped.USR1 ]]; do command sleep 0.01; done
        kill -USR1 $$
        until [[ -e aborted ]]; do command sleep 0.01; done
    fi
    if [[ $EVENT == *sigterm ]]; then
        until [[ -e trapped.TERM ]]; do command sleep 0.01; done
        touch cancelled
        kill -TERM $$
        until grep -q %D calls; do command sleep 0.01; done
    fi
    return "$STATUS"
}
squeue() {
    answer squeue "$@" || return 1
    [[ -e cancelled && $* != *--states=all* ]] && return
    case "$EVENT $*" in
        preemption*PreemptTime) echo 2027-01-01T00:00:00 ;;
        *PreemptTime) echo N/A ;;
        lost-node*) echo 3 ;;
        *) echo 4 ;;
    esac
}
scontrol() {
    case $1 in
        show) echo "SLURM_VERSION           = $RELEASE GraceTime=$GRACE_TIME" ;;
        requeue) answer scontrol "$@" && echo requeued >>calls ;;
    esac
}
scancel() { answer scancel "$@"; }
flodl-tw() {
    case $1 in
        abort) touch aborted ;;
        jobs) echo "${JOBS//ARGUMENTS/$(cat arguments)}" ;;
    esac
}
python3() { "$PYTHON" "$@"; }
trap() { builtin trap "$@"; touch "trapped.$2"; }
sleep() { (($1 < 20)) && if [[ $CANCELS ]]; then touch cancelled; fi; }
source "$0"
"""
# Each of the watchdog's sleeps leads to the next line of its input: the job's nodes, or "busy" if squeue fails.
WATCHDOG = """
sleep() { read -ra nodes || exit 0; }
squeue() {
    [[ $* == *--nodelist* ]] && echo listed >&2
    [[ $nodes == busy ]] && return 1
    [[ $* == *--nodelist* && $nodes != node1 ]] || echo ${#nodes[@]}
}
scontrol() { echo "$1" >&2; }
watch_first_node 7 node1
"""
# Each long sleep leads to the next line of input, which lists the job's steps.
SRUN_WATCHER = """
sleep() { (($1 < 20)) || read -r listed; }
scontrol() { echo "$listed"; }
read_report() { echo '"state": "stopped"'; }
kill() { [[ $1 == -0 ]] || echo killed; }
watch_srun
"""
SLURM = {"SLURM_JOB_ID": "7", "SLURM_NNODES": "4", "SLURMD_NODENAME": "node1", "SLURM_CPUS_PER_TASK": "1"}


def list_jobs(own=None, *others, restarts=1):
    """Return the output of ``jobs --json``, given the result of this run's training and the commands that succeeded."""
    jobs = [{"command": [command], "display_result": "done", "restarts": 1} for command in others]
    if own:
        jobs.append({"command": ["ARGUMENTS"], "display_result": own, "restarts": restarts})
    return json.dumps({"jobs": jobs})


@unittest.skipUnless(shutil.which("bash"), "bash is not installed")
class TemplateTestCase(unittest.TestCase):
    def setUp(self):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def run_template(self, event="none", *, status=42, requeues=0, program="true", **variables):
        """Run the template, with an ``srun`` that returns ``status``. Of earlier runs, only hidden files remain."""
        for path in self.directory.glob("[!.]*"):
            path.unlink()
        (self.directory / "calls").touch()

        environ = SLURM | {"PATH": os.environ["PATH"], "PYTHON": sys.executable, "EVENT": event, "STATUS": str(status)}
        environ |= {"FAILING": "nothing", "FAILURES": "100", "CANCELS": ""}
        environ |= {"RELEASE": "24.11.5", "GRACE_TIME": "120", "JOBS": list_jobs()}
        if requeues:
            environ["SLURM_RESTART_COUNT"] = str(requeues)
        argv = ["bash", "--norc", "-c", STAND_INS, DEPLOY / "slurm/train.sbatch", *program.split()]
        options = {"capture_output": True, "text": True, "timeout": 120}
        return subprocess.run(argv, cwd=self.directory, env=environ | variables, **options)

    def count_calls(self, name):
        return (self.directory / "calls").read_text().count(name)


class RequeueTests(TemplateTestCase):
    def count_requeues(self, event, failing="nothing", failures=2, program="true", cancels=""):
        done = self.run_template(event, program=program, FAILING=failing, FAILURES=str(failures), CANCELS=cancels)
        self.assertEqual(done.returncode, 42, done.stderr)
        return self.count_calls("requeued")

    def test_failed_calls_are_repeated(self):
        for failing in ("PreemptTime", "%D", "scontrol"):
            counts = [self.count_requeues(each, failing) for each in ("lost-node", "preemption", "time-limit", "crash")]
            self.assertEqual(counts, [1, 1, 1, 0], failing)

    def test_job_that_is_cancelled_between_attempts_is_not_requeued(self):
        self.assertEqual(self.count_requeues("preemption", "scontrol", cancels="yes"), 0)

    def test_script_gives_up_with_the_status_of_the_job(self):
        for failing in ("squeue", "scontrol"):
            self.assertEqual(self.count_requeues("preemption", failing, failures=100), 0)

    def test_only_accelerate_launch_changes_the_options(self):
        for program, pattern in (
            ("accelerate launch train.py", "--nnodes 4:4 .* --max-restarts 3 accelerate launch train.py$"),
            ("accelerate env", "--nnodes 2:4 .* --no-python accelerate env$"),
            ("python launch", "--nnodes 2:4 .* --no-python python launch$"),
        ):
            self.count_requeues("crash", program=program)
            self.assertRegex((self.directory / "arguments").read_text(), pattern)


class ResultTests(TemplateTestCase):
    """In these tests, ``srun`` fails."""

    def test_finished_training_is_a_success(self):
        for event in ("lost-node", "none"):
            self.assertEqual(self.run_template(event, JOBS=list_jobs("done", "evaluate.py")).returncode, 0)
            self.assertEqual(self.count_calls("scontrol requeue"), 0)

    def test_training_without_a_restart_is_a_success_only_after_a_lost_node(self):
        for event, status in (("lost-node", 0), ("none", 42)):
            self.assertEqual(self.run_template(event, JOBS=list_jobs("done", restarts=0)).returncode, status, event)

    def test_busy_controller_does_not_fail_a_finished_training(self):
        for restarts, failures, status in ((1, "100", 0), (0, "2", 0), (0, "100", 42)):
            jobs = list_jobs("done", restarts=restarts)
            done = self.run_template("lost-node", JOBS=jobs, FAILING="%D", FAILURES=failures)
            self.assertEqual(done.returncode, status, (restarts, failures))

    def test_success_of_another_launch_or_an_earlier_run_is_not_the_trainings(self):
        self.run_template()
        earlier = (self.directory / "arguments").read_text()
        for own in ("failed", "aborted", "interrupted", "cut-off", "unknown", None):
            self.assertEqual(self.run_template(JOBS=list_jobs(own, "evaluate.py", earlier)).returncode, 42, own)

    def test_launch_with_the_same_token_file_does_not_hide_a_failure(self):
        self.assertEqual(self.run_template(JOBS=list_jobs("failed", "ARGUMENTS")).returncode, 42)

    def test_unreadable_result_is_a_failure(self):
        for variables in ({"JOBS": ""}, {"JOBS": list_jobs("done"), "PYTHON": "false"}):
            self.assertEqual(self.run_template(**variables).returncode, 42, variables)

    def test_job_that_was_told_to_stop_is_requeued_whatever_its_result(self):
        for event in ("preemption", "time-limit"):
            self.assertEqual(self.run_template(event, JOBS=list_jobs("done")).returncode, 42)
            self.assertEqual(self.count_calls("requeued"), 1)

    def test_job_that_may_have_been_told_to_stop_is_a_failure(self):
        self.assertEqual(self.run_template(JOBS=list_jobs("done"), FAILING="squeue").returncode, 42)


class ExtraRunTests(TemplateTestCase):
    def has_trained(self):
        return (self.directory / "arguments").exists()

    def list_files(self):
        return list(self.directory.glob(".*"))

    def test_extra_run_repeats_the_status_and_the_next_run_trains(self):
        for status, own, expected in ((0, "done", 0), (1, "done", 0), (42, "failed", 42)):
            self.run_template("preemption")
            self.run_template("time-limit", requeues=1)
            self.run_template(requeues=2, status=status, JOBS=list_jobs(own))

            extra = self.run_template(requeues=3, status=7)
            self.assertEqual((extra.returncode, self.has_trained()), (expected, False))
            self.assertIn(f"job 7 has already ended with status {expected}", extra.stderr)
            self.assertEqual(self.list_files(), [])
            self.assertEqual(self.run_template(requeues=4, status=7).returncode, 7)

    def test_preemption_that_sends_the_signal_of_the_time_limit_leaves_a_file(self):
        self.run_template("preemption-time-limit")
        self.assertEqual((len(self.list_files()), self.count_calls("requeued")), (1, 1))

    def test_job_that_was_never_preempted_leaves_no_file(self):
        self.run_template("time-limit")
        self.run_template(requeues=1, status=0)
        self.assertEqual(self.list_files(), [])
        self.assertEqual(self.count_calls("squeue"), 0)

    def test_only_the_releases_with_an_extra_run_leave_a_file(self):
        with_extra_run = ("24.05.0", "25.11.2", "26.05.1", "unknown")
        for release in ("22.05.8", "23.11.10", "26.05.5", "26.05.10", "26.11.0", "27.05.0", *with_extra_run):
            self.setUp()
            self.run_template("preemption", RELEASE=release)
            self.assertEqual(bool(self.list_files()), release in with_extra_run, release)

    def test_next_run_trains_unless_the_job_is_known_to_be_undisturbed(self):
        for event, variables in (
            ("preemption", {}),
            ("time-limit", {}),
            ("none", {"FAILING": "squeue"}),
            ("none", {"FAILING": "squeue", "FAILURES": "1", "CANCELS": "yes"}),
        ):
            self.run_template("preemption")
            self.run_template(event, requeues=1, status=0, **variables)
            self.run_template(requeues=2)
            self.assertTrue(self.has_trained(), (event, variables))

    def test_later_job_with_the_same_id_trains(self):
        for requeues, program in ((0, "true"), (1, "true"), (3, "true"), (2, "other")):
            self.setUp()
            self.run_template("preemption")
            self.run_template(requeues=1, status=0)
            self.run_template(requeues=requeues, program=program)
            self.assertTrue(self.has_trained(), (requeues, program))

    def test_aborted_job_is_cancelled_only_after_a_preemption_and_in_time(self):
        self.run_template(requeues=1, JOBS=list_jobs("aborted"))
        self.assertEqual(self.count_calls("scancel"), 0)

        self.run_template("preemption")
        self.run_template("time-limit", requeues=1, JOBS=list_jobs("aborted"))
        self.assertEqual(self.count_calls("scancel"), 0)

        self.run_template(requeues=2, JOBS=list_jobs("aborted"))
        self.assertEqual(self.count_calls("scancel"), 1)
        self.assertEqual(self.list_files(), [])

    def test_sigterm_leaves_a_file_only_during_a_preemption_with_grace_time(self):
        for event, grace, count in (
            ("sigterm", "9", 0),
            ("preemption-sigterm", "0", 0),
            ("preemption-sigterm", "9", 1),
        ):
            self.assertEqual(self.run_template(event, GRACE_TIME=grace).returncode, -signal.SIGTERM)
            self.assertEqual((len(self.list_files()), self.count_calls("requeued")), (count, 0), event)


@unittest.skipUnless(shutil.which("bash"), "bash is not installed")
class WatchdogTests(unittest.TestCase):
    def run_watchdog(self, *states):
        function = re.search(r"(?ms)^watch_first_node\(\).*?^}", (DEPLOY / "slurm/train.sbatch").read_text())[0]
        argv = ["bash", "--norc", "-c", function + WATCHDOG]
        environ = {"SLURM_NNODES": "3", "PATH": os.environ["PATH"]}
        lines = "".join(f"{state}\n" for state in states)
        return subprocess.run(
            argv, input=lines, env=environ, capture_output=True, text=True, timeout=120
        ).stderr.split()

    def test_watchdog_lists_the_nodes_only_once_the_job_has_lost_one(self):
        intact = "node1 node2 node3"
        self.assertEqual(self.run_watchdog(intact, "busy", intact), [])
        self.assertEqual(self.run_watchdog(intact, "node1 node3"), ["listed"])
        self.assertEqual(self.run_watchdog(intact, "busy", "node2 node3"), ["listed", "requeue"])


@unittest.skipUnless(shutil.which("bash"), "bash is not installed")
class SrunWatcherTests(unittest.TestCase):
    def is_killed(self, *listings):
        function = re.search(r"(?ms)^watch_srun\(\).*?^}", (DEPLOY / "slurm/train.sbatch").read_text())[0]
        argv = ["bash", "--norc", "-c", function + SRUN_WATCHER]
        lines = "".join(f"{listing}\n" for listing in listings)
        return bool(
            subprocess.check_output(argv, input=lines, env={"PATH": os.environ["PATH"]}, text=True, timeout=120)
        )

    def test_srun_is_killed_only_after_the_training_step(self):
        self.assertFalse(self.is_killed("Name=watchdog", "Name=flodl-tw Name=apptainer", "Name=flodl-tw"))
        self.assertTrue(self.is_killed("Name=flodl-tw Name=apptainer", "Name=apptainer"))

    def test_end_of_another_step_kills_nothing(self):
        self.assertFalse(self.is_killed("Name=apptainer", ""))
