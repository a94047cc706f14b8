"""The console's headline for a stall in which a rank is seen working, and its message once the work has ceased."""

from flodl_tw.core.run.hangs import HangDetector
from flodl_tw.core.wire.extensions import Departing
from flodl_tw.core.wire.progress import FINISHED, IDLE, STARTING
from tests.support.in_memory import InMemoryTestCase
from tests.unit.core.run.reporting import ReportingWorld, sample


class BusyPauseTestCase(InMemoryTestCase):
    def setUp(self):
        super().setUp()
        self.start()

    def start(self, *limits):
        self.world = ReportingWorld(*limits).train()
        self.controller = self.world.harness.controller
        self.lines = []
        self.controller.announcer.on_notice = lambda notice: self.lines.extend(notice.lines)

    def pause(self, secs=63, writing=(1,)):
        self.world.report(4, 3, 4, secs=secs, writing=writing)


class BusyPauseTests(BusyPauseTestCase):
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


class CeasedWorkTests(BusyPauseTestCase):
    def count(self, text="has stalled"):
        return sum(text in line for line in self.lines)

    def test_stall_is_printed_once_with_the_current_lines_and_without_an_event(self):
        self.pause()
        seq = self.controller.journal.seq
        self.lines.clear()
        self.world.function = "acquire"
        for _ in range(2):
            self.pause(200, writing=())
            self.pause(5)
        self.assertEqual(self.lines[0], "rank 1 on h1 has stalled: no progress for 2 min 10 s")
        self.assertEqual((self.count(), self.count("in acquire"), self.count("may be healthy")), (1, 1, 0))
        self.assertEqual(self.controller.journal.seq, seq)

    def test_each_pause_has_its_own_message(self):
        for count in (1, 2):
            self.world.report(4 + count, 3, 4, secs=63, writing=[1])
            self.assertEqual(self.count(), count - 1)
            self.world.report(4 + count, 3, 4, secs=80)
            self.assertEqual(self.count(), count)

    def test_stall_without_work_is_not_repeated(self):
        self.pause(200, writing=())
        self.assertEqual(self.count(), 1)

    def test_rank_that_has_finished_its_work_and_waits_is_not_named(self):
        absent = sample(3, probe=IDLE)
        arrived = sample(3, probe=STARTING)
        self.world.report(absent, arrived, arrived, secs=63, writing=[0])
        self.world.details = {0: {"is_waiting": True}, 1: {"is_waiting": True}}
        self.world.report(arrived, arrived, arrived, secs=80)
        self.assertEqual((self.count(), self.count("rank 2 on h2 has stalled")), (1, 1))
        self.assertEqual(self.world.run.hangs.stall.rank, 0)

    def test_pause_after_compiling_must_itself_reach_the_threshold(self):
        compiling = sample(3, probe=STARTING)
        for silent_secs in (0, 55):
            self.start()
            self.world.report(4, compiling, 4, secs=90, writing=[1])
            self.world.report(4, compiling, 4, secs=silent_secs)
            for secs, count in ((3, 0), (50, 0), (20, 1)):
                self.pause(secs, writing=())
                self.assertEqual((self.count("may be healthy"), self.count()), (1, count))

    def test_short_gap_in_the_work_is_no_stall_even_with_a_short_timeout(self):
        self.start(5, 3600)
        starting = sample(3, probe=STARTING)
        self.world.report(4, starting, 4, secs=63, writing=[1]).report(4, starting, 4, secs=50)
        self.assertEqual((self.count("may be healthy"), self.count()), (1, 0))

    def test_longer_work_allows_a_longer_gap(self):
        self.pause(200)
        for secs, count in ((190, 0), (20, 1)):
            self.pause(secs, writing=())
            self.assertEqual((self.count("no collective has been issued"), self.count()), (1, count))

    def test_ranks_that_close_their_groups_before_the_next_poll_have_not_stalled(self):
        self.pause(150)
        self.world.report(*[sample(count, probe=FINISHED) for count in (4, 3, 4)], secs=200)
        self.assertEqual(self.count(), 0)

    def test_hang_is_not_announced_as_a_stall_too(self):
        for work_secs in range(70, 80):
            self.start(60, 3600)
            self.pause(work_secs)
            # Without replies, a query for the ranks' lines can still be open when the timeout expires.
            self.world.function = None
            self.pause(70, writing=())
            self.assertEqual((self.count(), self.count("hung")), (0, 1))
