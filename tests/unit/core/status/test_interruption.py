"""What the status and the report say of ranks that exit with 0 after a forwarded signal."""

from flodl_tw.core.errors import WireError
from flodl_tw.core.run.interruption import RoundSignals
from flodl_tw.core.wire.extensions import decode_extension
from flodl_tw.core.wire.interruptions import RanksSignaled
from tests.support.stored_report import WriterTestCase


class InterruptionTests(WriterTestCase):
    def finish_after(self, frame):
        self.start(restarts=3)
        self.train(1)
        host = self.world.hosts[0]
        host.send(host.talk.encode_extension(frame))
        for host in self.world.hosts:
            for rank in host.talk.ranks:
                host.send(host.talk.encode_exit(rank, 0))
        self.world.harness.turn()
        self.world.harness.clock.pump([1] * 120)

    def test_status_and_stored_report_name_the_signal(self):
        self.finish_after(RanksSignaled(0, "SIGUSR1", 590))
        status = self.world.fetch()
        self.assertEqual((status["status"], status["failure_cause"]["kind"]), ("interrupted", "interrupted"))
        self.assertIn("SIGUSR1", status["headline"])
        self.assertEqual((self.read().result, self.read().restarts), ("interrupted", 0))

    def test_signal_of_another_round_does_not_count(self):
        self.finish_after(RanksSignaled(7, "SIGUSR1", 1))
        self.assertEqual(self.read().result, "done")

    def test_round_with_running_ranks_is_not_interrupted(self):
        self.assertIsNone(RoundSignals({"SIGUSR1": 0}).find_interruption())

    def test_frame_names_only_a_forwarded_signal(self):
        with self.assertRaises(WireError):
            decode_extension(RanksSignaled.KIND, b'{"round":0,"signal":"SIGTERM","age_secs":1}')
