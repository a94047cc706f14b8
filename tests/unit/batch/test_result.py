import unittest
from types import SimpleNamespace

from flodl_tw.batch.result import Training, decode_result, describe_training, encode_result, get_address
from flodl_tw.core.status.report import Report, RoundReport, Stop

TOKEN = bytes(range(16))
OTHER_TOKEN = bytes(16)


class ResultTests(unittest.TestCase):
    def test_only_the_token_of_the_run_can_send_a_result(self):
        training = Training("done", 1.5, 3, "7.1", True, "node2", "node3")
        self.assertEqual(decode_result(TOKEN, encode_result(TOKEN, training)), training)
        for datagram in (b"", encode_result(OTHER_TOKEN, training), encode_result(TOKEN, training) + b" "):
            self.assertIsNone(decode_result(TOKEN, datagram))

    def test_address_is_private_to_the_run_and_hides_its_token(self):
        self.assertNotEqual(get_address(TOKEN), get_address(OTHER_TOKEN))
        self.assertNotIn(TOKEN.hex(), get_address(TOKEN))

    def test_aborted_run_ends_before_its_save(self):
        report = Report(began_at=100, secs=60, result="failed", is_aborted=True, stop=Stop(10, 600))
        self.assertEqual(describe_training(report, 61, None, 1, "7.0"), Training("aborted", 51, 1, "7.0"))

    def test_only_the_last_round_can_have_lost_a_host(self):
        for kinds, expected in ((["host-lost"], True), (["preempted"], True), (["host-lost", "rank-exit"], False)):
            report = Report(rounds=[RoundReport(number, 0, kind=kind) for number, kind in enumerate(kinds)])
            round_ = SimpleNamespace(members={}, settled={})
            self.assertEqual(describe_training(report, 0, round_, 1, "7.0").has_lost_host, expected)
