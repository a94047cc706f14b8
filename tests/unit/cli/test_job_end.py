"""``wait`` outlasts the save that follows an abort, but not a launcher that stays."""

from dataclasses import asdict
from types import SimpleNamespace

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from flodl_tw.cli import job_end
from flodl_tw.cli.client import RequestError
from flodl_tw.core.json_fields import Fields
from flodl_tw.core.status.report import Stop
from flodl_tw.storage import liveness
from tests.unit.cli.stored_jobs import A, B, StoredJobTestCase

STOP = Stop(at=5, grace=30)


class StoredResultTests(StoredJobTestCase):
    def setUp(self):
        super().setUp()
        self.clock = Clock()
        fake_time = SimpleNamespace(time=self.get_time, monotonic=self.clock.seconds, sleep=self.clock.advance)
        self.patch(job_end, "time", fake_time)

    def get_time(self):
        return self.began_at + STOP.at + self.clock.seconds()

    def assert_waits(self, secs):
        self.assertEqual(self.cli(f"wait --job {A}")[0], 1)
        self.assertEqual(round(self.clock.seconds()), secs)

    def test_waits_for_the_process(self):
        self.add(A, "failed", stop=STOP)
        self.clock.callLater(25, self.patch, liveness, "read_start_ticks", lambda pid: None)
        self.assert_waits(25)

    def test_waits_for_the_record_on_another_machine(self):
        self.add(A, "failed", stop=STOP, writer={"machine": "another", "hostname": "far"})
        (self.directory.path / A / "token").touch()
        self.clock.callLater(25, self.directory.mark_ended, A)
        self.assert_waits(25)

    def test_gives_up_soon_after_the_grace_period(self):
        self.add(A, "failed", stop=STOP)
        self.patch(job_end, "read_job_output", lambda *args: SimpleNamespace(is_final=True))
        self.assert_waits(40)

    def test_waits_up_to_ten_more_minutes_for_a_background_save(self):
        self.add(A, "failed", stop=STOP)
        self.assert_waits(640)


class LiveResultTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.reply = A
        run = Fields({"job_id": A, "began_at": 100, "now": 115, "report": {"stop": asdict(STOP)}})
        self.done = Deferred.fromCoroutine(job_end.wait_for_controller_exit(self, run))

    async def fetch_job_id(self):
        if isinstance(self.reply, RequestError):
            raise self.reply
        return self.reply

    def assert_returns_after(self, secs):
        self.clock.pump([1] * (secs - 1))
        self.assertNoResult(self.done)
        self.clock.advance(1)
        self.successResultOf(self.done)

    def test_returns_when_the_port_closes(self):
        self.reply = RequestError("refused")
        self.reply.cause = ConnectionRefusedError()
        self.assert_returns_after(1)

    def test_returns_when_the_next_job_has_the_port(self):
        self.reply = B
        self.assert_returns_after(1)

    def test_waits_for_the_grace_period_and_a_background_save(self):
        self.reply = RequestError("timed out")
        self.assert_returns_after(630)

    def test_waits_for_the_background_save_of_a_job_that_has_succeeded(self):
        self.done = Deferred.fromCoroutine(job_end.wait_for_controller_exit(self, Fields({"job_id": A})))
        self.assert_returns_after(610)
