"""The choice of the commands that get time to end by themselves."""

from unittest import TestCase, mock

from flodl_tw.agent.workers import shells


class SleepTests(TestCase):
    def test_only_a_sleep_that_can_end_in_time_is_awaited(self):
        for command, expected in (
            ("sleep 4", True),
            ("/bin/busybox sleep 0.5s", True),
            ("sleep 60", False),
            ("sleep 1m", False),
            ("python 1", False),
            ("", False),
        ):
            data = "".join(f"{word}\0" for word in command.split())
            with mock.patch("flodl_tw.util.proc._read", return_value=data):
                self.assertEqual(shells._is_short_sleep(1, 4), expected, command)
