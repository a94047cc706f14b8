"""A plain ``srun`` job of an ordinary account, on nodes that another account also uses."""

import json
import re
import shlex
from functools import partial
from pathlib import Path

from tests.real.slurm.cases import SlurmTestCase
from tests.support.accounts import PING_STORE, PRIVATE_ROUTES, Account, format_software_mounts

ERROR = "confidential row"


class TwoAccountsTestCase(SlurmTestCase):
    """``shell`` and ``submit`` act as the owner. ``home`` is only the working directory, which all nodes share."""

    def configure_site(self):
        directory = self.cluster.directory
        directory.chmod(0o755)
        self.owner = Account.create("owner", 61001, directory)
        self.stranger = Account.create("stranger", 61002, directory)
        self.owner.take(self.home)
        self.shell = partial(self.run_as, self.owner)

        users = Path("/etc/passwd").read_text() + self.owner.passwd_line + self.stranger.passwd_line
        (directory / "passwd").write_text(users)
        (directory / "mounts.sh").write_text(f"mount --bind passwd /etc/passwd\n{format_software_mounts()}")

    def run_as(self, account, line, *, check=True):
        return self.cluster.run(shlex.join((*account.prefix, "bash", "-c", line)), check=check)

    def read_task_log(self, task):
        """Return one task's lines in the output of ``srun --label``."""
        return "\n".join(re.findall(rf"(?m)^{task}: (.*)", self.read("out")))


class SharedHomeTests(TwoAccountsTestCase):
    def attempt(self, line):
        """Return the exit status and output of the stranger's command."""
        output, _, status = self.run_as(self.stranger, f"{line} 2>&1; printf '\\n%s' $?").rpartition("\n")
        return int(status), output

    def test_job_without_a_token_belongs_to_its_owner(self):
        self.use_torch()
        launch = "flodl-tw launch --max-restarts 1 --log-dir logs confidential.py"
        self.submit("-N2 --nodelist node[1-2]", f"srun --label {launch}")
        self.wait_for_events(2, "start", round=1)
        (link,) = {re.search(r"dashboard: (\S+)", self.read_task_log(task))[1] for task in (0, 1)}
        port, key = re.fullmatch(r"http://node1:(\d+)/\?view=(\S+)", link).groups()

        self.assert_stranger_cannot_join(port)
        self.assert_store_serves_only_the_owner(port)
        self.assert_stranger_reads_only_the_state(port)
        self.assert_key_allows_only_reading(port, key)
        self.assert_owner_operates_from_the_login_node()

        self.assert_completes(2)
        self.assertEqual(
            {(event["host"], event["round"]) for event in self.find_events("done")}, {("node1", 1), ("node2", 1)}
        )
        token = self.owner.home / ".flodl-tw.token"
        self.assertEqual((token.stat().st_uid, token.stat().st_mode & 0o777), (self.owner.uid, 0o600))
        self.assertNotIn(token.read_text().strip(), self.read("out"))

    def assert_stranger_cannot_join(self, port):
        # The port and the ID follow from the job's ID, which squeue shows to everyone.
        launch = f"flodl-tw launch --nnodes 2 --rdzv-endpoint node1:{port} --rdzv-id {self.job}.0 --no-python true"
        join = f"flodl-tw join node1:{port} --host intruder --nproc 1 -- true"
        for line, reason in (
            (launch, "does not have this host's token"),
            (f"srun --nodelist node1 {launch}", "belongs to another user"),
            (f"srun --nodelist node2 {join}", "token"),
        ):
            status, output = self.attempt(line)
            self.assertEqual(status, 2, output)
            self.assertIn(reason, output)

    def assert_store_serves_only_the_owner(self, port):
        ping = f"srun --label -N2 --nodelist node[1-2] python -c {shlex.quote(PING_STORE)} node1 {port} | sort"
        self.assertEqual(self.run_as(self.stranger, ping), "0: refused\n1: refused")
        self.assertEqual(self.run_as(self.owner, ping), "0: served\n1: served")

    def assert_stranger_reads_only_the_state(self, port):
        _, state = self.attempt(f"curl -sS node1:{port}/state.json")
        self.assertEqual((json.loads(state)["phase"], json.loads(state)["joined_hosts"]), ("training", 2))
        status, summary = self.attempt(f"flodl-tw status node1:{port}")
        self.assertEqual(status, 0, summary)
        _, other_routes = self.attempt(f"curl -sS node1:{port}/{{,readyz,metrics}}")
        self.assertNotIn(ERROR, state + summary + other_routes)

        for place, host in (("", "node1"), ("srun --nodelist node1", "localhost")):
            urls = " ".join(f"-o /dev/null {host}:{port}/{route}" for route in PRIVATE_ROUTES)
            codes = self.run_as(self.stranger, f"{place} curl -sS -m 60 -w '%{{http_code}} ' {urls}")
            self.assertEqual(codes.split(), ["403"] * len(PRIVATE_ROUTES))
            for command in ("abort", "logs --rank 1"):
                status, output = self.attempt(f"{place} flodl-tw {command} {host}:{port}")
                self.assertNotEqual(status, 0)
                self.assertIn("token", output)

        self.assertIn(ERROR, self.shell("cat logs/*/rank.*.err"))
        self.assertIn("Permission denied", self.attempt("ls logs/*/")[1])

    def assert_key_allows_only_reading(self, port, key):
        self.assertIn(ERROR, self.attempt(f"curl -sS 'node1:{port}/run.json?view={key}'")[1])
        abort = f"curl -sS -X POST -o /dev/null -w '%{{http_code}}' 'node1:{port}/abort?view={key}'"
        self.assertEqual(self.attempt(abort), (0, "403"))

    def assert_owner_operates_from_the_login_node(self):
        for command, text in (("status", ERROR), ("stacks", "rank.py"), ("logs --rank 1", "1 is training")):
            self.assertIn(text, self.shell(f"flodl-tw {command} --job {self.job}"))


class SeparateHomesTests(TwoAccountsTestCase):
    """Each node has its own empty home for the owner, as each container has under pyxis."""

    def configure_site(self):
        super().configure_site()
        with (self.cluster.directory / "mounts.sh").open("a") as script:
            print(f"mount -t tmpfs -o uid={self.owner.uid},mode=700 tmpfs {self.owner.home}", file=script)

    def test_joining_task_gives_a_remedy_that_works(self):
        job = "srun --label flodl-tw launch rank.py"
        self.submit("-N2", job)
        self.wait_until(lambda: "task 1: Exited with exit code 2" in self.read("out"))
        for text in ("shared home", ".flodl-tw.token", "FLODL_JOIN_TOKEN", "--export", "--container-mount-home"):
            self.assertIn(text, self.read_task_log(1))
        self.assertEqual(self.find_events("start"), [])
        self.shell(f"scancel {self.job}")
        self.wait_until(self.has_ended)

        self.shell("flodl-tw token")
        self.submit("-N2", f'export FLODL_JOIN_TOKEN="$(cat run.token)"\n{job}')
        self.assert_completes(2)
        self.assertNotIn(self.read("run.token").strip(), self.read("out"))
