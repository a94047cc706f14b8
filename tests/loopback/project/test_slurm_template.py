"""``train.sbatch`` with stand-ins for a Slurm whose commands sometimes fail."""

import os
import re
import shutil
import subprocess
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
    if [[ $EVENT == time-limit ]]; then
        until [[ -e trapped ]]; do command sleep 0.01; done
        kill -USR1 $$
        until [[ -e aborted ]]; do command sleep 0.01; done
    fi
    return 42
}
squeue() {
    answer squeue "$@" || return 1
    [[ -e cancelled ]] && return
    case "$EVENT $*" in
        preemption*PreemptTime) echo 2027-01-01T00:00:00 ;;
        *PreemptTime) echo N/A ;;
        lost-node*) echo 3 ;;
        *) echo 4 ;;
    esac
}
scontrol() { answer scontrol "$@" && echo requeued >>calls; }
flodl-tw() { if [[ $1 == abort ]]; then touch aborted; fi; }
trap() { builtin trap "$@"; if [[ $2 == USR1 ]]; then touch trapped; fi; }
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
SLURM = {"SLURM_JOB_ID": "7", "SLURM_NNODES": "4", "SLURMD_NODENAME": "node1", "SLURM_CPUS_PER_TASK": "1"}


@unittest.skipUnless(shutil.which("bash"), "bash is not installed")
class TemplateTests(unittest.TestCase):
    def count_requeues(self, event, failing="nothing", failures=2, program="true", cancels=""):
        self.directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        environ = {"EVENT": event, "FAILING": failing, "FAILURES": str(failures), "CANCELS": cancels}
        environ |= SLURM | {"PATH": os.environ["PATH"]}
        argv = ["bash", "--norc", "-c", STAND_INS, DEPLOY / "slurm/train.sbatch", *program.split()]
        done = subprocess.run(argv, cwd=self.directory, env=environ, capture_output=True, timeout=120)
        self.assertEqual(done.returncode, 42, done.stderr)
        return (self.directory / "calls").read_text().count("requeued")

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
            ("accelerate launch train.py", "--nnodes 4:4 .* 120 accelerate launch train.py$"),
            ("accelerate env", "--nnodes 2:4 .* --no-python accelerate env$"),
            ("python launch", "--nnodes 2:4 .* --no-python python launch$"),
        ):
            self.count_requeues("crash", program=program)
            self.assertRegex((self.directory / "arguments").read_text(), pattern)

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
