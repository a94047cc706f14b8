"""``--help`` and ``--version`` with an output that cannot be written."""

from __future__ import annotations

import os
import subprocess
import sys
import unittest

from tests.loopback.agents import BASE, COMMAND_TIMEOUT


def run_into(descriptor: int, line: str) -> tuple[int, str]:
    # Short texts stay in the buffer until the final flush, which only a fresh interpreter performs.
    done = subprocess.run(
        [sys.executable, "-m", "flodl_tw", *line.split()],
        stdout=descriptor,
        stderr=subprocess.PIPE,
        env={**BASE, "PYTHONUNBUFFERED": ""},
        text=True,
        timeout=COMMAND_TIMEOUT,
        check=False,
    )
    return done.returncode, done.stderr


class UnwritableOutputTests(unittest.TestCase):
    def test_closed_pipe_is_not_an_error(self) -> None:
        reader, writer = os.pipe()
        self.addCleanup(os.close, writer)
        os.close(reader)
        for line in ("--help", "--version", "runs -h", "controller --help", "controller --version"):
            self.assertEqual(run_into(writer, line), (0, ""), line)

    def test_full_disk_is_reported_in_one_line(self) -> None:
        with open("/dev/full", "wb") as full:
            result = run_into(full.fileno(), "--help")
        self.assertEqual(result, (1, "flodl-tw: cannot write to standard output: No space left on device\n"))
