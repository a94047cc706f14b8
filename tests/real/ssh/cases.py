"""The base class of tests with the real sshd. They run only with SSH_TESTS=1; FULL=1 adds the slow ones."""

import json
import os
import re
import time
import unittest
from contextlib import ExitStack

from tests.real.ssh.lab import Lab, find_missing_prerequisites
from tests.support.network import TIMEOUT_SECS, wait_until

HOSTS = ("alder", "birch", "cedar")


@unittest.skipUnless(os.environ.get("SSH_TESTS") == "1", "run `make ssh` to test with the real sshd")
class SshTestCase(unittest.TestCase):
    """Each test has its own lab. Waits are shorter than the join timeout, so a job that waits for that fails."""

    def setUp(self):
        self.assertEqual(find_missing_prerequisites("tcsh", "fish", "curl"), [], "see .ci/run for the packages")
        stack = ExitStack()
        self.addCleanup(stack.close)
        self.lab = stack.enter_context(Lab(*HOSTS))
        self.work = self.lab.work
        # pytest shows this output only if the test fails.
        self.addCleanup(lambda: print(self.lab.format_logs(), *self.lab.list_processes().items(), sep="\n"))
        self.addCleanup(lambda: print(*(dict(event, environ="", argv="") for event in self._read_events()), sep="\n"))

    def boot(self, *names):
        for name in names:
            self.lab.boot(name)

    def launch(self, *args, hosts="alder\nbirch\n", **kwargs):
        """Start a job on the hosts of this hostfile."""
        hostfile = self.lab.directory / f"hosts-{len(self.lab.processes)}"
        hostfile.write_bytes(hosts.encode())
        return self.lab.launch("--hostfile", hostfile, *args, **kwargs)

    def start_training(self, *options, **kwargs):
        """Boot two hosts, and wait until rank.py runs on both."""
        self.boot("alder", "birch")
        launcher = self.launch(*options, "rank.py", **kwargs)
        self.wait_for_start(launcher, 2)
        return launcher

    def start_with_spare(self, *options):
        """Boot three hosts, and wait until rank.py runs on two and cedar has joined as a spare."""
        self.boot(*HOSTS)
        launcher = self.launch("--nnodes=2", *options, "rank.py", hosts="alder\nbirch\ncedar\n")
        self.wait_for_start(launcher, 2)
        wait_until(lambda: "cedar" in self.run_command("flodl-tw", "status")[1], "the spare")
        return launcher

    def run_command(self, *argv, host="head", environ=None):
        """Return the exit status and output of a command."""
        process = self.lab.spawn(*self.lab.on(host), *argv, environ=environ)
        return process.wait(), process.output

    def find_ssh(self, host):
        (pid,) = [pid for pid, argv in self.lab.list_processes().items() if argv[0].endswith("ssh") and host in argv]
        return pid

    def _read_events(self):
        path = self.work / "events"
        return map(json.loads, path.read_text().split("\n")[:-1] if path.exists() else [])

    def find_events(self, name, **fields):
        matching = [event for event in self._read_events() if {"name": name, **fields}.items() <= event.items()]
        return sorted(matching, key=lambda event: event["rank"])

    def list_hosts(self, name, **fields):
        """Return the host of each matching event, in rank order."""
        return [event["host"] for event in self.find_events(name, **fields)]

    def list_signals(self, host):
        return [event["signal"] for event in self.find_events("signal", host=host)]

    def wait_for_events(self, count, name, **fields):
        wait_until(lambda: len(self.find_events(name, **fields)) >= count, f"{count} of {name} {fields}")

    def wait_for_start(self, launcher, count, **fields):
        wait_until(lambda: not launcher.is_running or len(self.find_events("start", **fields)) >= count, "the ranks")
        self.assertEqual(len(self.find_events("start", **fields)), count)

    def crash(self, rank, status):
        (self.work / "crash").write_text(str(status))
        (self.work / "crash").rename(self.work / f"crash.{rank}")

    def assert_nothing_remains(self):
        deadline = time.monotonic() + TIMEOUT_SECS / 2
        while (remaining := self.lab.list_processes()) and time.monotonic() < deadline:
            time.sleep(0.2)
        self.assertEqual(remaining, {})

    def assert_ends(self, launcher, status):
        self.assertEqual(launcher.wait(), status)
        self.assertNotRegex(launcher.stderr, r'Unhandled|internal error|File "[^"]*/(flodl_tw|twisted)/')
        self.assert_nothing_remains()

    def assert_completes(self, launcher, *hosts):
        """Let the ranks finish, and check that one world did, with its ranks on ``hosts`` in this order."""
        (self.work / "finish").touch()
        self.assert_ends(launcher, 0)
        finished = [(event["rank"], event["world_size"], event["host"]) for event in self.find_events("done")]
        self.assertEqual(finished, [(rank, len(hosts), host) for rank, host in enumerate(hosts)])

    def assert_says_once(self, launcher, pattern):
        """Check that the launcher reports a fact once, not once per host. The final summary may repeat it."""
        messages, _ = launcher.stderr.split("flodl-tw report --job")
        self.assertEqual(len(re.findall(f"flodl-tw: .*{pattern}", messages)), 1)

    def assert_start_fails(self, launcher, host, *words):
        """Check that the job ends by itself before any rank runs, and that the message has the host and ``words``."""
        status = launcher.wait(TIMEOUT_SECS / 2)
        self.assertIn(status, (1, 2))
        self.assert_ends(launcher, status)
        self.assertEqual(self.find_events("start"), [])
        for word in (host, *words):
            self.assertIn(str(word), launcher.stderr)
