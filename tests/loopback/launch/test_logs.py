"""``logs`` at and after the end of a real job."""

import json
import signal

from tests.loopback.agents import BASE, SH, AgentTestCase
from tests.support.fake_ssh import SSH

SCRIPT = """
echo "rank $RANK round $TORCHELASTIC_RESTART_COUNT"
trap 'printf saved; exit 143' TERM
touch started-$RANK
until [ -e go ] && [ -e started-0 ]; do sleep 0.05; done 2>/dev/null
[ $RANK$TORCHELASTIC_RESTART_COUNT != "$1" ] || exit 3
printf 'accuracy 0.9'
"""


class LogsTests(AgentTestCase):
    def setUp(self):
        self.home = self.create_temp_dir()
        self.environ = {"HOME": str(self.home), "PATH": f"{self.home}:{BASE['PATH']}"}

    def ask(self, *argv):
        return self.command(*argv, environ=self.environ, cwd=self.home)

    def follow(self, *words, rank=0, failure="none"):
        self.job = self.ask(*words, *SH, SCRIPT, "sh", failure)
        self.job.wait_for_output(b"rank 0 round 0")
        jobs = self.ask("jobs", "--json")
        jobs.wait()
        self.selection = (f"--job={json.loads(jobs.out)['jobs'][0]['job_id']}", f"--rank={rank}")
        self.follower = self.ask("logs", *self.selection, "--follow")
        self.follower.wait_for_output(b"round 0")

    def check(self, expected, result):
        self.job.wait()
        for command, status in ((self.follower, 0), (self.ask("logs", *self.selection), 1)):
            self.assertEqual((command.wait(), command.out.decode()), (status, expected), command.err)
            self.assertIn(f"{result} after", command.err)
            self.assertNotIn("last output", command.err)

    def test_blamed_rank_across_a_restart(self):
        self.follow("run", "-n2", "--max-restarts=1", "--restart-backoff=0", "--", rank=1, failure="10")
        (self.home / "go").touch()
        self.check("rank 1 round 0\nrank 1 round 1\naccuracy 0.9\n", "succeeded")

    def test_lines_that_a_rank_prints_while_it_stops(self):
        self.follow("launch", "--standalone", "--no-python")
        self.job.send_signal(signal.SIGTERM)
        self.check("rank 0 round 0\nsaved\n", "interrupted")

    def test_hostfile(self):
        (self.home / "ssh").write_text(SSH)
        (self.home / "ssh").chmod(0o700)
        (self.home / "hosts").write_text("a\nb\n")
        self.follow("launch", "--hostfile=hosts", "--no-python")
        (self.home / "go").touch()
        self.check("rank 0 round 0\naccuracy 0.9\n", "succeeded")
