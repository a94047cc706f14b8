"""Progress bars in ``logs --follow``."""

import re
import unittest

from twisted.internet.task import Clock

from flodl_tw.cli.log_printer import LogPrinter


def follow(*polls, can_redraw=False):
    """Return what is printed for one poll per second. A string is a bar, and a list has complete lines."""
    written = []
    clock = Clock()
    printer = LogPrinter(written.append, clock.seconds, can_redraw)
    for poll in polls:
        (printer.update_bar if isinstance(poll, str) else printer.print_lines)(poll)
        clock.advance(1)
    printer.finish_bar()
    return written


class LogPrinterTests(unittest.TestCase):
    def test_pipe_gets_the_first_and_the_last_state(self):
        self.assertEqual(follow("1/9", "2/9", ["loss"], "3/9", "4/9"), ["1/9", "loss", "4/9"])

    def test_bar_that_stands_still_is_printed_once(self):
        self.assertEqual(follow(*["9/9"] * 200, ["9/9", "done"]), ["9/9", "done"])

    def test_moving_bar_is_printed_twice_a_minute(self):
        self.assertEqual(follow(*(str(secs) for secs in range(100))), ["0", "30", "60", "90", "99"])

    def test_terminal_replaces_only_bars(self):
        screen = []
        for line in follow(["start"], "1/9", "2/9", ["loss"], "3/9", "4/9", can_redraw=True):
            if line.startswith("\x1b[A"):
                screen.pop()
            screen.append(re.sub(r"\x1b\[[?\d]*\w|\r", "", line))
        self.assertEqual(screen, ["start", "loss", "4/9"])
