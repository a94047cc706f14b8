"""The signal in a Departing frame's reason."""

from unittest import TestCase

from flodl_tw.core.wire.departure import decode_departure, encode_departure


class DepartureTests(TestCase):
    def test_round_trip(self):
        self.assertEqual(decode_departure(encode_departure("SIGUSR1")), "SIGUSR1")

    def test_reasons_of_released_agents(self):
        self.assertEqual(decode_departure("its agent received SIGTERM"), "SIGTERM")
        self.assertEqual(decode_departure("its agent was interrupted by SIGINT"), "SIGINT")

    def test_other_reason_has_no_signal(self):
        self.assertIsNone(decode_departure("SIGINT is not why"))
