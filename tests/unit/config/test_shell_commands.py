"""Hiding the shell commands in a command line."""

import unittest

from flodl_tw.config.shell_commands import hide_shell_commands


def hide(line):
    return " ".join(hide_shell_commands(line.split()))


class HideTests(unittest.TestCase):
    def test_every_spelling_is_hidden(self):
        for line in (
            "launch --notify URL a.py",
            "launch --notify=URL a.py",
            "launch --health_check URL --health-check=URL a.py",
            "launch --nproc 2 --standalone -m -r3 --notify URL a",
            "launch --mistake 2 --notify URL a.py",
            "launch --max-restarts --notify URL a.py",
            "launch --notif URL --notfy=URL --health URL a.py",
            "run -n 2 --notify URL -- true",
            "run true --notify URL",
            "join node-a --notify URL",
        ):
            self.assertEqual(hide(line), line.replace("URL", "(not shown)"))

    def test_other_arguments_are_kept(self):
        for line in (
            "",
            "launch a.py --notify me --health-check=on",
            "launch --standalone a.py --notify me",
            "launch --no_pyth a --notify me",
            "launch -m a --notify me",
            "launch -t3 a.py --notify me",
            "launch --health-check-timeout 5 -- a.py --notify me",
            "run -n 2 -- true --notify me",
        ):
            self.assertEqual(hide(line), line)
