"""The console's headline for a stall in which a rank is seen working."""

from flodl_tw.core.run.hangs import HangDetector
from flodl_tw.core.wire.extensions import Departing
from tests.support.in_memory import InMemoryTestCase
from tests.unit.core.run.reporting import ReportingWorld


class BusyPauseTests(InMemoryTestCase):
    def setUp(self):
        super().setUp()
        self.world = ReportingWorld().train()
        self.controller = self.world.harness.controller
        self.lines = []
        self.controller.announcer.on_notice = lambda notice: self.lines.extend(notice.lines)

    def pause(self, secs=63, writing=(1,)):
        self.world.report(4, 3, 4, secs=secs, writing=writing)

    def interrupt(self):
        self.controller.record_signal("SIGINT", "h0", is_stop=True)
        host = self.world.hosts[0]
        host.send(host.talk.encode_extension(Departing("SIGINT")) + host.talk.encode_exit(0, -2))
        self.world.harness.turn()
        self.controller.stop()
        return "\n".join(self.controller.announcer.finish().lines)

    def test_only_the_consoles_headline_changes(self):
        self.pause()
        run = self.world.fetch()
        self.assertEqual(self.lines[0], "no collective has been issued for 1 min 0 s:")
        self.assertEqual([line.strip() for line in self.lines[1:]], run["details"])
        self.assertEqual(run["status"], "stalled")

    def test_idle_rank_has_stalled(self):
        self.pause(writing=())
        self.assertIn("rank 1 on h1 has stalled", self.lines[0])

    def test_outage_keeps_its_headline(self):
        self.patch(HangDetector, "_find_cut_off_hosts", lambda *args: [self.world.run.ledger.member("h2")])
        self.pause()
        self.assertRegex(self.lines[0], "the job has stalled: .*h2")

    def test_blocked_exit_keeps_its_headline(self):
        self.pause(10)
        self.world.run.hangs.is_exit_blocked = True
        self.pause()
        self.assertIn("has stalled", self.lines[0])

    def test_summary_of_a_stopped_job_has_the_same_headline(self):
        self.pause()
        summary = self.interrupt()
        self.assertIn("no collective has been issued", summary)
        self.assertNotIn("stalled", summary)

    def test_summary_names_the_suspect_once_the_work_has_ceased(self):
        self.pause()
        self.pause(80, writing=())
        self.assertIn("rank 1 on h1 has stalled", self.interrupt())
