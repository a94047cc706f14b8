"""When a one-node job leaves its endpoint to another job."""

from dataclasses import replace

from flodl_tw.launch.rendezvous import Rendezvous
from flodl_tw.launch.shared_endpoint import EndpointClaim
from flodl_tw.storage.job_dir import JobDirectory
from tests.loopback.agents import SH, AgentTestCase
from tests.loopback.process import until
from tests.support.ports import free_port


def release(claim):
    for reservation in (claim._lead, claim._move, claim._port):
        reservation.release()


class EndpointClaimTests(AgentTestCase):
    def setUp(self):
        super().setUp()
        self.environ = {"HOME": str(self.create_temp_dir())}

    def claim(self, port, run_id, **fields):
        job = Rendezvous(("127.0.0.1", port), (1, 1), run_id, 600, 30, None, can_move=True)
        claim = EndpointClaim(replace(job, **fields))
        self.addCleanup(release, claim)
        return claim

    def needs_free_port(self, port, run_id, **fields):
        return self.claim(port, run_id, **fields).needs_free_port()

    def test_spare_of_a_job_that_has_moved_hosts_only_after_its_end_and_then_leads(self):
        port = free_port()
        other, first, spare = claims = [self.claim(port, run_id) for run_id in "abb"]
        self.assertEqual([claim.needs_free_port() for claim in claims], [False, True, False])
        self.assertEqual([other.can_host(), spare.can_host()], [True, False])
        release(first)
        self.assertTrue(spare.can_host())
        self.assertFalse(self.needs_free_port(port, "b"))

    def test_only_another_job_moves_before_the_first_has_bound_the_port(self):
        port = free_port()
        self.assertEqual([self.needs_free_port(port, run_id) for run_id in "aab"], [False, False, True])
        self.assertFalse(self.needs_free_port(port, "c", can_move=False))
        self.assertFalse(self.needs_free_port(port, "a", endpoint=("localhost", port)))

    def test_jobs_stay_with_a_separate_controller(self):
        port = self.start().port
        self.assertEqual([self.needs_free_port(port, run_id) for run_id in "ab"], [False, False])

    def test_only_another_job_moves_once_the_first_listens(self):
        port, done = free_port(), self.create_temp_dir() / "done"
        argv = (f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=a", "--no-python", *SH)
        first = self.command("launch", *argv, f"until [ -e {done} ]; do sleep 0.1; done", environ=self.environ)
        until(lambda: JobDirectory(self.environ).read_records(lambda line: None), "the job's record")
        self.assertEqual([self.needs_free_port(port, run_id) for run_id in "ab"], [False, True])
        done.touch()
        self.assertEqual(first.wait(), 0)

    def test_launcher_says_that_it_waits_for_its_moved_job(self):
        port = free_port()
        other, first = claims = [self.claim(port, run_id) for run_id in "ab"]
        self.assertEqual([claim.needs_free_port() for claim in claims], [False, True])
        release(other)
        argv = (f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-backend=c10d", "--rdzv-id=b", "--no-python", "true")
        spare = self.command("launch", *argv, environ=self.environ)
        spare.wait_for_log("waiting for it to end")
        release(first)
        self.assertEqual(spare.wait(), 0, spare.err)
