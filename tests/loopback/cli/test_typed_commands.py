"""Which commands refuse to guess their controller, on a real terminal."""

import os
import subprocess
import sys
import unittest

ACQUIRE_TERMINAL = (
    "import fcntl, os, sys, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0); os.execvp(sys.argv[1], sys.argv[1:])"
)
# The operation is replaced, because it would contact the default port.
LIST_REFUSING = """
from flodl_tw.cli import operator
operator.run_operation = lambda *args, refuses_to_guess, **rest: refuses_to_guess
names = "start", "abort", "restart", "exclude", "include"
print(*(name for name in names if getattr(operator, name)({"name": "a"}, [], {})))
"""


class TypedCommandTests(unittest.TestCase):
    def list_refusing(self, script):
        master, slave = os.openpty()
        self.addCleanup(os.close, master)
        self.addCleanup(os.close, slave)
        argv = [sys.executable, "-c", ACQUIRE_TERMINAL, "sh", "-c", script, "sh", sys.executable, "-c", LIST_REFUSING]
        return subprocess.check_output(argv, stdin=slave, start_new_session=True, text=True, timeout=120).split()

    def test_only_abort_and_restart_refuse_as_the_foreground_leader(self):
        self.assertEqual(self.list_refusing('exec "$@"'), ["abort", "restart"])

    def test_script_with_a_terminal_is_not_refused(self):
        self.assertEqual(self.list_refusing('"$@"; exit $?'), [])

    def test_command_without_a_terminal_is_not_refused(self):
        self.assertEqual(self.list_refusing('exec "$@" </dev/null'), [])
