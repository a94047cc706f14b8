"""The base class of the outage tests. They run only with NETWORK_TESTS=1.

A test mostly waits, so ``make network`` runs them all at once. Unless a test says otherwise, the timeouts are unscaled,
and birch is the host that is cut off.
"""

import os
import re
import sys
import unittest
from contextlib import ExitStack

from tests.real.outages.jobs import CONTINUES, RECOVERY_SECS, Job
from tests.real.outages.lab import ALL, Lab
from tests.support.network import wait_until
from tests.support.transcripts import list_own_lines
from tools.torch_env import NEWEST, python_with

PAUSING = "pausing the ranks"


@unittest.skipUnless(os.environ.get("NETWORK_TESTS"), "run `make network`")
class OutageTestCase(unittest.TestCase):
    """Each test has its own lab. Waits are shorter than the default ``--outage-timeout``, so waiting that out fails."""

    def start(self, mode, *, uses_torch=False, **environ):
        python = python_with(NEWEST) if uses_torch else sys.executable
        self.assertIsNotNone(python, "run `make torch-env`")
        stack = ExitStack()
        self.addCleanup(stack.close)
        self.lab = stack.enter_context(Lab(python, **environ))
        # pytest shows this output only if the test fails.
        self.addCleanup(lambda: print(self.lab.format_logs()))
        self.addCleanup(self._assert_no_internal_error)
        self.prepare_network()
        self.job = Job(self.lab, mode) if uses_torch else Job(self.lab, mode, "--independent")
        self.job.start()

    def prepare_network(self):
        """Change the lab's network before the job opens its connections."""

    def _assert_no_internal_error(self):
        for command in self.lab.commands.values():
            self.assertNotRegex(command.output, r'Unhandled|internal error|File "[^"]*/(flodl_tw|twisted)/')

    def read_messages(self, host):
        """Return flodl-tw's own lines on the host's console."""
        return "\n".join(list_own_lines(self.lab.commands[host].output))

    def wait_for_message(self, host, pattern):
        self.lab.commands[host].wait_for(pattern, RECOVERY_SECS)

    def wait_for_exit(self, host, secs=RECOVERY_SECS):
        return self.lab.commands[host].wait(secs)

    def wait_for_round(self, number, *hosts):
        """Wait until this round takes steps on all of the hosts."""
        wait_until(
            lambda: all(self.lab.find_events("step", round=number, host=host) for host in hosts),
            f"round {number} on {', '.join(hosts)}",
            RECOVERY_SECS,
        )

    def assert_says_once(self, host, *patterns):
        """Check that each pattern matches exactly one message, and that they come in this order."""
        messages = self.read_messages(host)
        for pattern in patterns:
            self.assertEqual(len(re.findall(pattern, messages)), 1, pattern)
        self.assertRegex(messages, "(?s)" + ".*".join(patterns))

    def assert_survives(self, secs, networks=ALL, host="birch", **kwargs):
        """Cut a host off, and check that the ranks, which must use torch, can still use the store and finish."""
        self.lab.cut_off(host, networks, secs, **kwargs)
        self.job.wait_out(secs)
        self.assertEqual(self.job.find_outcome(), CONTINUES)

    def assert_finishes_on(self, *hosts):
        """Let the job finish, and check that each round was over before a rank of the next one started."""
        self.assertEqual(self.job.finish(), list(hosts))
        rounds = [event.round for event in sorted(self.lab.find_events(), key=lambda event: event.time)]
        self.assertTrue(rounds == sorted(rounds), "two worlds ran at the same time")
